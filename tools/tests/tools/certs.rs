//! The tools with TLS, and certificates that OpenSSL has made.

use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use synod::config::{Cluster, Retention, TlsConfig};

use crate::cluster::TestCluster;
use crate::process::{Running, SYNOD, arg, check, check_refused, output, run, temporary, wait_for};

#[test]
fn a_trial_has_private_keys_and_keeps_what_is_there() {
    let (cluster, dir) = (TestCluster::prepare(2, 1, 1, |_| ()), temporary());
    let make = |more: &[&str]| {
        output(&[&["certs", "dev", "--cluster", arg(&cluster.cluster_file()), "--dir", arg(dir.path())], more].concat())
    };
    let read = || ["ca.pem", "node-2.key"].map(|name| std::fs::read(dir.path().join(name)).unwrap());
    assert_eq!(make(&[]).lines().count(), 5);
    let first = read();
    assert!(make(&[]).contains("--renew") && read() == first);
    make(&["--renew"]);
    assert!(read()[0] == first[0] && read()[1] != first[1]);
    for key in ["ca.key", "client-admin.key"] {
        assert_eq!(dir.path().join(key).metadata().unwrap().permissions().mode() & 0o077, 0);
    }
}

#[test]
fn a_deployment_gets_the_secrets_that_it_lacks_and_keeps_its_ca() {
    let dir = temporary();
    let deploy = |id: u128, members: &str| {
        let mut command = Command::new(SYNOD);
        command.args(["certs", "deploy", "--store", "--dir", arg(dir.path())]);
        command.env("SYNOD_CLUSTER", format!("{id:032x}")).env("SYNOD_MEMBERS", members);
        Running::spawn(command, |_| ()).finish()
    };
    let files =
        ["nodes/ca.pem", "client/password", "nodes/node-1.key", "nodes/store.key"].map(|name| dir.path().join(name));
    let changes = |id, members| {
        let before = files.each_ref().map(|file| std::fs::read(file).ok());
        deploy(id, members).success();
        std::array::from_fn(|index| before[index] != std::fs::read(&files[index]).ok())
    };
    assert_eq!(changes(7, "1=a:1"), [true; 4]);
    assert!(files.iter().all(|file| file.metadata().unwrap().permissions().mode() & 0o077 == 0));
    assert_eq!(changes(7, "1=a:1"), [false; 4]);
    assert_eq!(changes(7, "1=a:1,2=[::1]:1"), [false, false, false, true]);
    assert_eq!(changes(8, "1=a:1"), [false, false, true, true]);
    std::fs::remove_dir_all(dir.path().join("ca")).unwrap();
    assert_eq!(changes(8, "1=a:1"), [false; 4]);
    deploy(9, "1=a:1").check_failure(&["ca.key is missing"]);
}

#[test]
#[ignore = "needs OpenSSL"]
fn the_certificates_of_the_page_work_and_weak_or_revoked_ones_do_not() {
    let mut cluster = TestCluster::prepare(1, 1, 1, |config| {
        config.tls.insert(TlsConfig::new("node-1.pem", "node-1.key", "ca.pem")).revoked = Some("revoked".into());
        config.keep = Retention::Window;
    });
    let file = cluster.cluster_file();
    let shell = |script: &str| {
        let mut shell = Command::new("sh");
        shell
            .args(["-ec", script])
            .current_dir(file.parent().unwrap())
            .env("cluster", Cluster::read(&file).unwrap().cluster);
        Running::spawn(shell, |_| ()).finish().success();
    };
    let page = include_str!("../../../docs/security.md").split("```").filter_map(|block| block.strip_prefix("sh"));
    let recipe = page.into_iter().find(|block| block.contains("openssl req")).unwrap();
    check_refused(&cluster.config_file(1), &["node-1.pem", "cannot be read"]);
    shell("touch revoked; openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=ca -keyout ca.key -out ca.pem");
    for (good, bad, words) in
        [("rsa:2048", "rsa:1024", "node-1.key: this key is weak"), ("serverAuth,", "", "serverAuth")]
    {
        shell(&recipe.replace(good, bad));
        check_refused(&cluster.config_file(1), &[words]);
    }
    shell(recipe);
    shell(&recipe.replace("node-1", "me").replace("node/1", "client/read").replace("rsa:2048", "ed25519"));
    cluster.serve(1);

    let [pem, key, ca] = ["me.pem", "me.key", "ca.pem"].map(|name| file.with_file_name(name));
    let flags = ["--cluster", arg(&file), "--tls-certificate", arg(&pem), "--tls-key", arg(&key), "--tls-ca", arg(&ca)];
    output(&[&["status", "--wait", "50"], &flags[..]].concat());
    // Each kind of key signs, in the older formats too, and another implementation agrees on each key exchange.
    let address = Cluster::read(&file).unwrap().members[0].address;
    for (kind, group) in [
        ("ec -pkeyopt ec_paramgen_curve:P-256", "X25519"),
        ("ec -pkeyopt ec_paramgen_curve:P-384", "P-256"),
        ("rsa:2048", "P-384"),
    ] {
        shell(&recipe.replace("node-1", "me").replace("node/1", "client/read").replace("rsa:2048", kind));
        output(&[&["status"], &flags[..]].concat());
        shell("openssl pkey -traditional -in me.key -out old.key; mv old.key me.key; grep -E 'BEGIN (EC|RSA)' me.key");
        output(&[&["status"], &flags[..]].concat());
        let client = format!("openssl s_client -brief -connect {address} -groups {group} -cert me.pem -key me.key");
        shell(&format!("{client} -CAfile ca.pem </dev/null 2>&1 | grep 'Verification: OK'"));
    }
    check(
        &[&["trim", "--node", "1", "--group", "1", "--before", "1"], &flags[..]].concat(),
        &["needs the role `admin`"],
    );
    // A reader may export. An import that cannot make its group keep everything does not begin.
    let (plain, export) = (TestCluster::start(1, 1, 1), file.with_file_name("export"));
    output(&[&["export", "--group", "1", "--out", arg(&export)], &flags[..]].concat());
    plain.append_all(1, b"one\n").success();
    plain.run(&format!("export --group 1 --out {}", arg(&export))).success();
    check(
        &[&["import", "--group", "1", arg(&export)], &flags[..]].concat(),
        &["role `admin`", "nothing was appended", "--window"],
    );
    assert!(cluster.status().stderr.contains("takes only TLS"));
    cluster.wait_log(1, "takes only TLS");
    shell("openssl x509 -in me.pem -noout -serial >> revoked");
    wait_for("the revocation", || run(&[&["status"], &flags[..]].concat()).stderr.contains("is revoked").then_some(()));
}
