//! The demo: three node processes, one of which is killed and restarted.

use std::error::Error;
use std::fs::File;
use std::io::{self, BufRead, BufReader};
use std::path::PathBuf;

use clap::ValueEnum;
use synod_sqlite::cluster::{self, Cluster};
use synod_sqlite::protocol::Fresh;
use synod_sqlite::{Outcome, Rows, Statement, Transaction, Value};

const NODES: [u64; 3] = [1, 2, 3];
const ACCOUNTS: i64 = 10;
/// The size of the filler rows that grow the log.
const FILLER_BYTES: usize = 96 << 10;

/// The demo's command-line arguments.
#[derive(clap::Args)]
pub(crate) struct Arguments {
    /// Keep the nodes' data in this directory. By default, a temporary directory that is deleted on exit
    #[arg(long)]
    dir: Option<PathBuf>,
    /// SQL to execute instead of the bank workload: a file, or - for standard input. A statement ends at a line that
    /// ends in ";" (for CREATE TRIGGER, in "END;")
    #[arg(long, value_name = "FILE")]
    sql: Option<PathBuf>,
    /// Number of transfers between the bank's accounts
    #[arg(long, default_value_t = 200, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    transfers: u32,
    /// Which node to kill
    #[arg(long, value_enum, default_value_t = Victim::Follower)]
    kill: Victim,
}

#[derive(Clone, Copy, ValueEnum)]
enum Victim {
    /// A follower
    Follower,
    /// The leader, which causes a failover
    Leader,
    /// No node: exit after the SQL
    None,
}

pub(crate) fn run(arguments: &Arguments) -> Result<(), Box<dyn Error>> {
    let temporary;
    let dir = match &arguments.dir {
        Some(dir) => dir.clone(),
        None => {
            temporary = tempfile::tempdir()?;
            temporary.path().to_owned()
        }
    };
    if cluster::config_file(&dir, 1).exists() {
        println!("Resuming the existing cluster in {}.", dir.display());
    } else {
        cluster::create(&dir, NODES.len() as u64, cluster::unique_loopback())?;
    }
    let mut cluster = Cluster::new(std::env::current_exe()?, &dir);
    cluster.start(&NODES)?;
    let leader = cluster.leader()?;
    println!("Three nodes run as processes; node {leader} is the leader.");

    match arguments.sql.as_deref() {
        Some(path) if path == "-" => script(&mut cluster, io::stdin().lock())?,
        Some(path) => script(&mut cluster, BufReader::new(File::open(path)?))?,
        None => bank(&mut cluster, arguments.transfers)?,
    }
    compare(&mut cluster)?;

    let leader = cluster.leader()?;
    let victim = match arguments.kill {
        Victim::None => return Ok(()),
        Victim::Leader => leader,
        Victim::Follower => NODES.into_iter().find(|node| *node != leader).expect("there are three"),
    };
    let committed = cluster.status(victim)?.committed;
    cluster.kill(victim)?;
    println!("\nKilled node {victim} (SIGKILL) at index {committed}. The other nodes continue.");
    show(&mut cluster, "CREATE TABLE IF NOT EXISTS filler (a INTEGER PRIMARY KEY, b BLOB)")?;
    let filler = |number: u64| {
        let bytes = vec![number as u8; FILLER_BYTES];
        Transaction::one(
            "INSERT OR REPLACE INTO filler VALUES (?1, ?2)",
            [Value::Integer((number % 32) as i64), Value::Blob(bytes)],
        )
    };
    let first = cluster.write_until_trimmed(committed, filler)?;
    let leader = cluster.leader()?;
    println!("Node {leader} is the leader. The logs now start at index {first}, past node {victim}'s last entry.");
    cluster.start(&[victim])?;
    println!("Node {victim} restarts, and must catch up from a checkpoint:");
    compare(&mut cluster)
}

/// Executes a single-statement transaction, and prints its outcome.
fn show(cluster: &mut Cluster, sql: &str) -> Result<Outcome, Box<dyn Error>> {
    let outcome = cluster.execute(&Transaction::one(sql, []))?;
    let Outcome { index, changes, error } = &outcome;
    match error {
        None => println!("  {sql}\n    index {index}: {changes} rows changed"),
        Some(error) => println!("  {sql}\n    index {index}: rejected on all nodes: {error}"),
    }
    Ok(outcome)
}

fn bank(cluster: &mut Cluster, transfers: u32) -> Result<(), Box<dyn Error>> {
    show(
        cluster,
        "CREATE TABLE IF NOT EXISTS account (id INTEGER PRIMARY KEY, owner TEXT NOT NULL, balance INTEGER NOT NULL \
         CHECK (balance >= 0))",
    )?;
    show(
        cluster,
        "CREATE TABLE IF NOT EXISTS transfer (id INTEGER PRIMARY KEY, payer INTEGER, payee INTEGER, amount)",
    )?;
    for id in 1..=ACCOUNTS {
        let sql = "INSERT INTO account VALUES (?1, ?2, 100) ON CONFLICT DO NOTHING";
        cluster.execute(&Transaction::one(sql, [id.into(), format!("owner {id}").as_str().into()]))?;
    }
    let (mut made, mut refused) = (0, 0);
    // Generate random numbers here rather than in SQL, because all nodes must use the same values.
    let mut rng = 1u64;
    let mut next = |below: i64| {
        rng = rng.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        ((rng >> 33) % below as u64) as i64
    };
    for _ in 0..transfers {
        let (payer, payee, amount) = (next(ACCOUNTS) + 1, next(ACCOUNTS) + 1, next(60) + 1);
        // The debit, the credit and the transfer record commit atomically.
        let change = "UPDATE account SET balance = balance + ?2 WHERE id = ?1";
        let record = "INSERT INTO transfer (payer, payee, amount) VALUES (?1, ?2, ?3)";
        let transaction = Transaction {
            statements: vec![
                Statement::new(change, [payer.into(), (-amount).into()]),
                Statement::new(change, [payee.into(), amount.into()]),
                Statement::new(record, [payer.into(), payee.into(), amount.into()]),
            ],
        };
        let outcome = cluster.execute(&transaction)?;
        *(if outcome.error.is_none() { &mut made } else { &mut refused }) += 1;
    }
    println!("  {made} transfers succeeded; {refused} were rejected for insufficient funds (CHECK).");
    println!("Nondeterministic statements are rejected:");
    show(cluster, "INSERT INTO transfer (amount) VALUES (random())")?;
    show(cluster, "INSERT INTO transfer (amount) SELECT unixepoch('now')")?;
    let total = Statement::new("SELECT count(*) AS accounts, sum(balance) AS total FROM account", []);
    for node in cluster.running() {
        println!("Linearizable read at node {node}:");
        print(&cluster.query(node, &total, Fresh::Linearizable)?);
    }
    Ok(())
}

/// Executes the statements in `input`. Queries rotate among the nodes.
fn script(cluster: &mut Cluster, input: impl BufRead) -> Result<(), Box<dyn Error>> {
    let mut sql = String::new();
    let mut turn = 0;
    let mut lines = input.lines();
    loop {
        let line = lines.next().transpose()?;
        let ended = line.is_none();
        if let Some(line) = line {
            if !sql.is_empty() {
                sql.push('\n');
            }
            sql.push_str(line.trim_end());
        }
        if (!ended && !is_complete(&sql)) || sql.trim().is_empty() {
            if ended {
                return Ok(());
            }
            continue;
        }
        let statement = std::mem::take(&mut sql);
        let word = statement.split_whitespace().next().unwrap_or_default().to_uppercase();
        if ["SELECT", "VALUES", "EXPLAIN"].contains(&&*word) {
            let nodes = cluster.running();
            let node = nodes[turn % nodes.len()];
            turn += 1;
            println!("  {}\n    at node {node}:", statement.trim());
            match cluster.query(node, &Statement::new(&*statement, []), Fresh::Linearizable) {
                Ok(rows) => print(&rows),
                Err(error) => println!("    {error}"),
            }
        } else {
            show(cluster, statement.trim())?;
        }
        if ended {
            return Ok(());
        }
    }
}

fn is_complete(sql: &str) -> bool {
    let text = sql.trim().to_uppercase();
    if text.starts_with("CREATE TRIGGER") { text.ends_with("END;") } else { text.ends_with(';') }
}

fn print(rows: &Rows) {
    let text = |value: &Value| match value {
        Value::Text(text) => text.clone(),
        value => serde_json::Value::from(value.clone()).to_string(),
    };
    println!("    {}", rows.columns.join(" | "));
    for row in &rows.rows {
        println!("    {}", row.iter().map(text).collect::<Vec<_>>().join(" | "));
    }
}

/// Prints each node's digest, and fails unless all are equal.
fn compare(cluster: &mut Cluster) -> Result<(), Box<dyn Error>> {
    let nodes = cluster.running();
    let mut contents = Vec::new();
    for node in nodes {
        // No writes are in flight, so linearizable reads see the same index on all nodes.
        let content = cluster.content(node, Fresh::Linearizable)?;
        println!("  node {node}: index {}, {} rows, hash {}", content.applied, content.rows, content.hash);
        contents.push(content);
    }
    if contents.windows(2).any(|two| two[0] != two[1]) {
        return Err("the databases differ: this is a bug; please report it with the data directories".into());
    }
    println!("All databases are equal.");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::is_complete;

    #[test]
    fn a_statement_ends_with_its_line() {
        assert!(is_complete("SELECT 1;") && !is_complete("SELECT 1") && !is_complete("SELECT 1;\nFROM"));
        let trigger = "create trigger g after insert on t begin\ndelete from t;";
        assert!(!is_complete(trigger) && is_complete(&format!("{trigger}\nend;")));
    }
}
