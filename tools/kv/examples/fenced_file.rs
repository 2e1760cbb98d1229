//! Fencing tokens: several processes write a file under a lock. Each write carries the lock's token, and the file
//! rejects a token below the highest it has seen. So a writer that was paused beyond its lease does no harm.
//!
//! ```sh
//! synod kv local --nodes 3 --dir /tmp/synod-kv                                   # leave it running
//! cargo run --release -p synod-kv --example fenced_file -- /tmp/notes hello      # as often as you like
//! ```

use std::error::Error;
use std::fs::{File, OpenOptions};
use std::io::{Read, Seek, SeekFrom, Write};
use std::path::Path;
use std::time::Duration;

use rustix::fs::{FlockOperation, flock};
use synod_kv::LockClient;

/// The resource that the lock protects. Its first line is the highest token seen.
struct FencedFile(File);

impl FencedFile {
    fn open(path: &Path) -> std::io::Result<Self> {
        OpenOptions::new().read(true).write(true).create(true).truncate(false).open(path).map(Self)
    }

    /// Appends a line. An OS file lock makes the token check and the write atomic.
    fn append(&mut self, token: u64, line: &str) -> Result<(), Box<dyn Error>> {
        flock(&self.0, FlockOperation::LockExclusive)?;
        let mut text = String::new();
        self.0.seek(SeekFrom::Start(0))?;
        self.0.read_to_string(&mut text)?;
        let seen = text.lines().next().map_or(Ok(0), str::parse::<u64>);
        let seen = seen.map_err(|_| "the file does not begin with a token: it is none of this program's")?;
        if token < seen {
            flock(&self.0, FlockOperation::Unlock)?;
            return Err(format!("token {token} comes too late: {seen} was here").into());
        }
        self.0.seek(SeekFrom::Start(0))?;
        // All tokens take the same room.
        writeln!(self.0, "{token:020}")?;
        self.0.seek(SeekFrom::End(0))?;
        writeln!(self.0, "{line}")?;
        self.0.sync_data()?;
        Ok(flock(&self.0, FlockOperation::Unlock)?)
    }
}

fn main() -> Result<(), Box<dyn Error>> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let [path, line] = &args[..] else { return Err("say which file, and what to write into it".into()) };
    let locks = LockClient::new(&["127.0.0.1:6379".parse()?])?;
    let held = locks.lock("notes", Duration::from_secs(5), Duration::from_secs(60))?;
    let held = held.ok_or("others have had the lock for a minute")?;
    let mut file = FencedFile::open(Path::new(path))?;
    file.append(held.token(), line)?;
    println!("written with token {}", held.token());
    // Whoever is slower than that finds out here.
    if let Some(earlier) = held.token().checked_sub(1) {
        println!("a writer with token {earlier} is told: {}", file.append(earlier, "late").unwrap_err());
    }
    Ok(())
}
