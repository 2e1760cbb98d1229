//! The disk's own bandwidth, which bounds the loads with large entries.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Instant;

use anyhow::Result;

use crate::cluster::fill_with_letters;
use crate::figures::{self, Figures, MEGABYTES};

/// One for each replica.
const WRITERS: usize = 3;
const WRITE_BYTES: usize = 4 << 20;
const FILE_WRITES: u64 = 32;

/// The megabytes per second of each writer, while all overwrite a file of their own and sync every write.
pub fn bandwidth(dir: &Path, seconds: f64) -> Result<Figures> {
    let mut bytes = vec![0; WRITE_BYTES];
    fill_with_letters(&mut bytes, &mut 1);
    let write = |file: &File, number: u64| {
        file.write_all_at(&bytes, number % FILE_WRITES * WRITE_BYTES as u64)?;
        file.sync_data()
    };
    let mut files = Vec::new();
    for writer in 0..WRITERS {
        let file = File::create(dir.join(writer.to_string()))?;
        // Like a WAL's segments, the files have their blocks before the measurement.
        (0..FILE_WRITES).try_for_each(|number| write(&file, number))?;
        files.push(file);
    }
    let start = Instant::now();
    let count_writes = |file: &File| -> io::Result<u64> {
        let mut writes = 0;
        while start.elapsed().as_secs_f64() < seconds {
            write(file, writes)?;
            writes += 1;
        }
        Ok(writes)
    };
    let writes: u64 = std::thread::scope(|scope| {
        let writers = Vec::from_iter(files.iter().map(|file| scope.spawn(|| count_writes(file))));
        writers.into_iter().map(|writer| writer.join().expect("writing does not panic")).sum::<io::Result<_>>()
    })?;
    let megabytes = writes as f64 * WRITE_BYTES as f64 / 1e6 / WRITERS as f64;
    Ok(figures::named([(MEGABYTES, megabytes / start.elapsed().as_secs_f64())]))
}
