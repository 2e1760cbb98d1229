//! The demo's processes, in a temporary directory. PostgreSQL listens only on sockets there.

use std::fs::{self, File};
use std::net::{Ipv4Addr, TcpListener};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, geteuid, kill_process};
use synod::client::Connector;
use synod::config::{Member, new_cluster_id};
use synod::{Config, Node};
use tempfile::TempDir;

use crate::{Result, invalid};

/// PostgreSQL does not run as root.
const NOBODY: u32 = 65534;
const PASSWORD: &str = "demo";
const TIMEOUT: Duration = Duration::from_secs(180);

/// Dropping a process kills it.
pub(super) struct Process(Child, Signal);

impl Process {
    pub(super) fn has_ended(&mut self) -> bool {
        !matches!(self.0.try_wait(), Ok(None))
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        if !self.has_ended() {
            let _ = kill_process(Pid::from_child(&self.0), self.1);
            let _ = self.0.wait();
        }
    }
}

pub(super) struct Host {
    nodes: Vec<Option<Process>>,
    configure: fn(&mut Config),
    programs: PathBuf,
    dir: TempDir,
}

impl Host {
    /// Starts three nodes. `program` is the path of `synod-postgres`.
    pub(super) fn start(program: &Path, configure: fn(&mut Config)) -> Result<Self> {
        let path = std::env::var_os("PATH").unwrap_or_default();
        let debian =
            fs::read_dir("/usr/lib/postgresql").into_iter().flatten().flatten().map(|dir| dir.path().join("bin"));
        let programs = std::env::split_paths(&path).chain(debian).find(|dir| dir.join("initdb").exists());
        let programs = programs.ok_or_else(|| invalid("the demo needs PostgreSQL: `apt install postgresql`"))?;
        let dir = tempfile::Builder::new()
            .prefix("synod-postgres-")
            .permissions(fs::Permissions::from_mode(0o700))
            .tempdir()?;
        // PostgreSQL's user runs the `restore_command`, and may not be able to reach the original.
        fs::copy(program, dir.path().join("synod-postgres"))?;
        fs::write(dir.path().join("password"), PASSWORD)?;
        std::os::unix::fs::chown(dir.path(), geteuid().is_root().then_some(NOBODY), None)?;
        let mut host = Self { nodes: Vec::new(), configure, programs, dir };
        host.start_cluster().map(|()| host)
    }

    /// Kills and deletes all nodes, and starts a new cluster.
    pub(super) fn replace_cluster(&mut self) -> Result<()> {
        self.nodes.clear();
        fs::remove_dir_all(self.path("nodes"))?;
        self.start_cluster()
    }

    fn start_cluster(&mut self) -> Result<()> {
        fs::create_dir(self.path("nodes"))?;
        // On an address of their own, nothing else takes the ports.
        let id = new_cluster_id();
        let [.., a, b] = id.to_be_bytes();
        let member = |node| {
            Ok(Member { node, address: TcpListener::bind((Ipv4Addr::new(127, a, b, node as u8), 0))?.local_addr()? })
        };
        let members = (1..=3).map(member).collect::<Result<Vec<_>>>()?;
        let mut config = Config::new(id, 1, "", members);
        (config.groups, config.segment_mib, config.preferred_leader) = (1, 8, Some(1));
        config.allow_tmpfs = true; // only because this example's data is thrown away
        (self.configure)(&mut config);
        let cluster = config.cluster();
        fs::write(self.path("cluster.toml"), toml::to_string(&cluster).map_err(invalid)?)?;
        for node in 1..=3 {
            (config.node, config.dir) = (node, self.path(&format!("nodes/{node}")));
            Node::init(&config).map_err(invalid)?;
            // Without TLS a node serves only its own user, so it runs as PostgreSQL's.
            if geteuid().is_root() {
                output(Command::new("chown").args(["-R", &format!("{NOBODY}:{NOBODY}")]).arg(self.path("nodes")))?;
            }
            let file = self.path(&format!("node-{node}.toml"));
            fs::write(&file, toml::to_string(&config).map_err(invalid)?)?;
            // The receivers' file: as after an installation, all processes share one copy of the code in the CPU's caches.
            let child = self.command(0, "synod-postgres node").arg(file).stdin(Stdio::piped()).spawn()?;
            self.nodes.push(Some(Process(child, Signal::KILL)));
        }
        Ok(())
    }

    pub(super) fn kill_leader(&mut self) -> Result<u64> {
        let (leader, _) = Connector::read(&self.path("cluster.toml"))?.client().leader(1)?;
        self.nodes[leader as usize - 1] = None;
        Ok(leader)
    }

    /// Replaces a node's process by a receiver that runs the node itself, and makes that node the leader.
    pub(super) fn spawn_as_node(&mut self, node: u64, receiver: &str) -> Result<Process> {
        self.nodes[node as usize - 1] = None;
        let mut command = self.command(0, &format!("{receiver} --node node-{node}.toml"));
        let process = Process(command.stderr(self.log()?).spawn()?, Signal::KILL);
        let mut client = Connector::read(&self.path("cluster.toml"))?.client();
        self.wait("the receiver's node to lead", || {
            client.transfer_leadership(1, node, Duration::from_secs(5)).is_ok()
        })?;
        Ok(process)
    }

    fn log(&self) -> std::io::Result<File> {
        File::options().create(true).append(true).open(self.path("log"))
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// A command line, for the server with this port.
    fn command(&self, port: u16, line: &str) -> Command {
        let mut words = line.split(' ');
        let program = words.next().expect("a line has a first word");
        let found = [self.path(program), self.programs.join(program)].into_iter().find(|path| path.is_file());
        let mut command = Command::new(found.as_deref().unwrap_or(Path::new(program)));
        command.args(words.map(|word| if word == "DIR" { self.dir.path().as_os_str() } else { word.as_ref() }));
        command.current_dir(&self.dir).stdin(Stdio::null()).env_clear().env("PGHOST", self.dir.path());
        command.envs([("PGPORT", &*port.to_string()), ("PGUSER", "postgres"), ("PGPASSWORD", PASSWORD)]);
        if geteuid().is_root() {
            command.uid(NOBODY).gid(NOBODY);
        }
        command
    }

    pub(super) fn spawn(&self, port: u16, line: &str) -> Result<Process> {
        // With SIGQUIT, PostgreSQL kills its children too, and saves nothing.
        let signal = if line.starts_with("postgres ") { Signal::QUIT } else { Signal::KILL };
        Ok(Process(self.command(port, line).stdout(self.log()?).stderr(self.log()?).spawn()?, signal))
    }

    pub(super) fn run(&self, port: u16, line: &str) -> Result<String> {
        output(&mut self.command(port, line))
    }

    pub(super) fn sql(&self, port: u16, statement: &str) -> Result<String> {
        output(self.command(port, "psql -XAtc").arg(statement))
    }

    /// Creates and starts a server.
    pub(super) fn create(&self, port: u16, segment_mib: u32) -> Result<Process> {
        self.run(
            port,
            &format!("initdb -N -U postgres -A scram-sha-256 --pwfile password --wal-segsize {segment_mib} {port}"),
        )?;
        self.serve(port)
    }

    /// Starts the server whose data directory is named after its port.
    pub(super) fn serve(&self, port: u16) -> Result<Process> {
        let server = self.spawn(port, &format!("postgres -D {port} -k DIR -c listen_addresses="))?;
        self.wait_until(port, "SELECT NOT pg_is_in_recovery()").map(|()| server)
    }

    pub(super) fn wait_until(&self, port: u16, query: &str) -> Result<()> {
        self.wait(query, || self.sql(port, query).is_ok_and(|result| result == "t"))
    }

    pub(super) fn wait(&self, what: &str, mut is_done: impl FnMut() -> bool) -> Result<()> {
        let begin = Instant::now();
        while !is_done() {
            if begin.elapsed() > TIMEOUT {
                return Err(invalid(format_args!("timed out: {what}\n{}", fs::read_to_string(self.path("log"))?)));
            }
            std::thread::sleep(Duration::from_millis(100));
        }
        Ok(())
    }
}

fn output(command: &mut Command) -> Result<String> {
    let output = command.output()?;
    let text = |bytes| String::from_utf8_lossy(bytes).trim().to_owned();
    if output.status.success() { Ok(text(&output.stdout)) } else { Err(invalid(text(&output.stderr))) }
}
