//! Failovers with an operator's mistakes. A server's port is also the name of its data directory.

use std::fs;
use std::io::Write;

use synod::client::{AsyncClient, Connector};
use synod::{Config, Consistency};

use crate::host::{Host, Process};
use crate::{PROGRAM, Result};

/// The commands find their server by PGHOST and PGPORT.
fn command(words: &str) -> String {
    let group = if words.contains("--group") { "" } else { " --group 1" };
    format!("synod-postgres {words} --cluster cluster.toml{group}")
}

/// Starts server 1 and its receiver. The backup predates `synchronous_standby_names` and one acknowledged commit.
fn start(configure: fn(&mut Config)) -> Result<(Host, Process, Process)> {
    let host = Host::start(PROGRAM.as_ref(), configure)?;
    let (server, receiver) = (host.create(1, 1)?, host.spawn(1, &command("receive --allow-async"))?);
    host.set(1, "fsync = off")?;
    host.sql(1, "CREATE TABLE t ()")?;
    host.await_log("streaming from")?;
    host.backup(1, "backup")?;
    host.set(1, "synchronous_standby_names = synod")?;
    assert_eq!(host.commit(1)?, 1);
    Ok((host, server, receiver))
}

impl Host {
    fn set(&self, port: u16, setting: &str) -> Result<()> {
        self.sql(port, &format!("ALTER SYSTEM SET {setting}"))?;
        self.sql(port, "SELECT pg_reload_conf()").map(drop)
    }

    fn backup(&self, port: u16, name: &str) -> Result<()> {
        self.run(port, &format!("pg_basebackup -N -c fast -D {name}")).map(drop)
    }

    /// Inserts a row, waits as `remote_apply` does but with a timeout, and returns the number of rows.
    fn commit(&self, port: u16) -> Result<u64> {
        self.sql(port, "SET synchronous_commit = local; INSERT INTO t DEFAULT VALUES")?;
        let is_confirmed = "sync_state = 'sync' AND replay_lsn >= pg_current_wal_flush_lsn()";
        self.wait_until(port, &format!("SELECT {is_confirmed} FROM pg_stat_replication"))?;
        Ok(self.sql(port, "SELECT count(*) FROM t")?.parse()?)
    }

    /// Writes one large record without waiting for Synod.
    fn write_wal(&self, port: u16, kib: u32) -> Result<()> {
        let record = format!("pg_logical_emit_message(true, '', repeat('x', {kib} * 1024))");
        self.sql(port, &format!("SET synchronous_commit = local; SELECT {record}")).map(drop)
    }

    fn recover(&self, backup: &str, port: u16) -> Result<()> {
        self.run(port, &format!("cp -a {backup} {port}"))?;
        self.run(port, &command(&format!("recover {port}"))).map(drop)
    }

    fn serve_and_receive(&self, port: u16) -> Result<(Process, Process)> {
        Ok((self.serve(port)?, self.spawn(port, &command("receive"))?))
    }

    fn append(&self, file: &str, line: &str) -> Result<()> {
        Ok(writeln!(fs::File::options().append(true).open(self.path(file))?, "{line}")?)
    }

    fn await_log(&self, text: &str) -> Result<()> {
        self.wait(text, || fs::read_to_string(self.path("log")).is_ok_and(|log| log.contains(text)))
    }

    #[track_caller]
    fn assert_refused(&self, port: u16, words: &str, reason: &str) {
        // A receiver that is wrongly admitted would never exit.
        let refusal = self.run(port, &format!("timeout 120 ./{}", command(words))).unwrap_err().to_string();
        assert!(refusal.contains(reason), "{refusal}");
    }
}

#[test]
#[ignore = "needs PostgreSQL"]
fn only_a_server_with_all_acknowledged_wal_continues_the_log() -> Result<()> {
    let (host, _first, receiver) = start(|config| config.groups = 2)?;
    host.run(2, "cp -a backup 2")?;
    let _copy = host.serve(2)?;
    host.write_wal(2, 500)?;
    host.assert_refused(2, "receive", "differs from the log");
    assert_eq!(host.commit(1)?, 2);

    // The primary is admitted even after it has removed the log's last segment.
    host.sql(1, "SELECT pg_switch_wal()")?;
    host.wait_until(1, "SELECT restart_lsn = pg_current_wal_flush_lsn() FROM pg_replication_slots")?;
    drop(receiver);
    host.assert_refused(1, "receive --group 2", "another log may have its commits");
    host.sql(1, "CHECKPOINT")?;
    let _receiver = host.spawn(1, &command("receive"))?;
    assert_eq!(host.commit(1)?, 3);

    host.recover("backup", 3)?;
    host.append("3/postgresql.auto.conf", "recovery_target = immediate\nrecovery_target_action = promote")?;
    let _early = host.serve(3)?;
    host.assert_refused(3, "receive", "its recovery ended at");
    host.recover("backup", 4)?;
    let (_fourth, receiver) = host.serve_and_receive(4)?;
    assert_eq!(host.commit(4)?, 4);

    // Without its slot, a server may move to another log. Then the first one is the wrong one.
    host.set(4, "wal_keep_size = 64")?;
    drop(receiver);
    host.wait_until(4, "SELECT true FROM pg_drop_replication_slot('synod')")?;
    let _moved = host.spawn(4, &command("receive --group 2"))?;
    assert_eq!(host.commit(4)?, 5);
    host.assert_refused(4, "receive", "another log may have its commits");
    Ok(())
}

#[test]
#[ignore = "needs PostgreSQL"]
fn a_primary_that_does_not_wait_for_synod_is_refused() -> Result<()> {
    let mut host = Host::start(PROGRAM.as_ref(), |_| {})?;
    let _server = host.create(1, 1)?;
    for names in ["", "other", "*", "synod, other", "ANY 2 (synod, *)", "FIRST 2 (a, b, synod)"] {
        host.set(1, &format!("synchronous_standby_names = '{names}'"))?;
        host.assert_refused(1, "receive", &format!("synchronous_standby_names is '{names}'"));
    }
    assert_eq!(host.sql(1, "SELECT count(*) FROM pg_replication_slots")?, "0");

    // A later change ends the stream, also on a shard's thread.
    host.set(1, r#"synchronous_standby_names = 'ANY 2 (other, "Synod")'"#)?;
    let _receiver = host.spawn_as_node(1, &command("receive --host DIR --port 1"))?;
    host.await_log("streaming from")?;
    host.set(1, "synchronous_commit = local")?;
    host.await_log("synchronous_commit is 'local'")?;
    host.wait_until(1, "SELECT count(*) = 0 FROM pg_stat_replication")
}

#[test]
#[ignore = "needs PostgreSQL"]
fn only_a_backup_that_recovers_truncates_or_fences() -> Result<()> {
    let (host, _first, _receiver) = start(|_| {})?;
    host.run(2, "cp -a backup 2")?;
    host.serve(2).and_then(|_copy| host.backup(2, "diverged"))?;
    host.backup(1, "newer")?;
    host.run(1, "cp -a newer partial")?;
    fs::remove_dir_all(host.path("partial/base/1"))?;
    for action in ["truncate", "recover"] {
        host.assert_refused(1, &format!("{action} diverged"), "was not the primary");
        host.assert_refused(1, &format!("{action} partial"), "is missing");
    }
    host.run(1, "cp -a newer rotten")?;
    fs::write(host.path("rotten/base/1/PG_VERSION"), "00\n")?;
    host.assert_refused(1, "truncate rotten", "differs from backup_manifest");
    host.run(1, "ln -s . latest")?;
    host.assert_refused(1, "recover latest/newer", "the path has a link");
    host.run(1, "cp -al newer hard")?;
    host.assert_refused(1, "recover hard", "hard links");
    host.run(1, "cp -a newer bare")?;
    host.run(1, "rm bare/backup_manifest")?;
    host.assert_refused(1, "truncate bare", "backup_manifest");
    host.run(1, "cp -a newer linked")?;
    host.run(1, "ln -s DIR linked/pg_tblspc/1")?;
    host.assert_refused(1, "recover linked", "--own-links");
    fs::remove_dir(host.path("linked/pg_notify"))?;
    host.assert_refused(1, "recover linked --own-links", "mkdir -p pg_notify");
    assert_eq!(host.commit(1)?, 2);

    host.recover("backup", 3)?;
    host.assert_refused(1, "truncate newer", "a recovery is in progress");
    let _third = host.serve_and_receive(3)?;
    assert_eq!(host.commit(3)?, 3);
    host.backup(1, "fenced")?;
    host.assert_refused(3, "truncate fenced", "was not the primary");
    host.run(3, &command("truncate newer"))?;
    host.assert_refused(3, "restore 000000010000000000000001 segment", "use a newer backup");
    Ok(())
}

#[test]
#[ignore = "needs PostgreSQL"]
fn recover_sets_what_the_new_primary_needs() -> Result<()> {
    let (host, first, _receiver) = start(|_| {})?;
    host.set(1, "max_connections = 150")?;
    drop(first);
    let _first = host.serve(1)?;
    assert_eq!(host.commit(1)?, 2);
    host.run(1, "rm backup/postgresql.conf backup/pg_ident.conf")?;
    host.run(1, "touch backup/standby.signal")?;
    host.append("backup/postgresql.auto.conf", "recovery_target = immediate")?;

    host.recover("backup", 2)?;
    let _second = host.serve(2)?;
    assert_eq!(host.sql(2, "SHOW max_connections")?, "150");
    // Such a setting would reach later backups, and hide their own targets.
    assert_eq!(host.sql(2, "SELECT count(*) FROM pg_file_settings WHERE name ~ '^(recovery_|restore_command)'")?, "0");
    host.write_wal(2, 3000)?;
    host.sql(2, "CHECKPOINT")?;
    let _late = host.spawn(2, &command("receive"))?;
    assert_eq!(host.commit(2)?, 3);
    Ok(())
}

#[test]
#[ignore = "needs PostgreSQL"]
fn a_full_log_allows_a_truncation_and_a_failover() -> Result<()> {
    let (host, _first, mut receiver) =
        start(|config| (config.segment_mib, config.retain_mib, config.wal_mib_max) = (4, 4, 32))?;
    let fill = || {
        fs::write(host.path("log"), "")?;
        (0..10).try_for_each(|_| host.write_wal(1, 2000))?;
        host.await_log("the log is full")
    };
    fill()?;
    host.backup(1, "newer")?;
    host.run(1, &command("truncate newer"))?;
    assert_eq!(host.commit(1)?, 2);
    // The receiver polls, and reports only changes. It must see the room, or it will not report the next full log.
    host.await_log("the log takes WAL again")?;

    fill()?;
    host.backup(1, "fenced")?;
    host.recover("newer", 2)?;
    host.assert_refused(1, "truncate fenced", "a recovery is in progress");
    host.assert_refused(2, "truncate newer", "a recovery is in progress");
    let _second = host.serve_and_receive(2)?;
    host.backup(2, "newest")?;
    host.assert_refused(1, "truncate fenced", "a recovery is in progress");
    host.run(2, &command("truncate newest"))?;
    assert_eq!(host.commit(2)?, 3);
    host.wait("the end of the fenced receiver", || receiver.has_ended())?;
    host.recover("newest", 3)?;
    let _third = host.serve_and_receive(3)?;
    assert_eq!(host.commit(3)?, 4);
    Ok(())
}

#[test]
#[ignore = "needs PostgreSQL"]
fn a_shutdown_ends_without_a_quorum() -> Result<()> {
    let (mut host, mut server, _receiver) = start(|_| {})?;
    host.set(1, "wal_sender_timeout = '3s'")?;
    host.kill_leader()?;
    host.kill_leader()?;
    host.run(1, "pg_ctl stop -W -D 1")?;
    host.wait("the shutdown", || server.has_ended())?;
    host.await_log("need a quorum")
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn a_log_may_end_in_the_padding_after_a_segment_switch() -> Result<()> {
    let (host, first, receiver) = start(|config| config.groups = 2)?;
    host.sql(1, "SELECT pg_switch_wal()")?;
    host.wait_until(1, "SELECT flush_lsn = pg_current_wal_flush_lsn() FROM pg_stat_replication")?;
    drop((receiver, first));
    // Group 2 gets all but the last two entries.
    let client = AsyncClient::new(Connector::read(&host.path("cluster.toml"))?)?;
    let mut writer = client.open_log(2).exclusive_writer().await?;
    for index in 1..client.open_log(1).bounds().await?.next_index - 2 {
        let read = client.read(1, index, Consistency::AtLeast(index)).await?;
        writer.append(read.entries.iter().next().unwrap()).await?.await?;
    }
    host.run(2, "mv backup 2")?;
    host.run(2, "synod-postgres recover --cluster cluster.toml --group 2 2")?;
    let _second = host.serve(2)?;
    let _receiver = host.spawn(2, "synod-postgres receive --cluster cluster.toml --group 2")?;
    assert_eq!(host.commit(2)?, 2);
    Ok(())
}
