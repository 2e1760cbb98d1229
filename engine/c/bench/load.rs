//! The twin of `load.c`, with a tokio task for each entry in flight. `engine/c/bench/run` compares the two.

use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::sleep;
use std::time::Duration;

use synod::{Config, Node, Options};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
static COMMITS: AtomicU64 = AtomicU64::new(0);
const TIMEOUT: Duration = Duration::from_secs(30);

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let [_, file, id, groups, in_flight] = &Vec::from_iter(std::env::args())[..] else {
        Err("usage: load CONFIG NODE GROUPS IN_FLIGHT")?
    };
    let config = Config::read(file.as_ref())?;
    Node::init(&config)?;
    let node = Node::start(config, Options::default())?;
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_time().build()?;
    sleep(Duration::from_secs(2));
    for group in 1..=groups.parse()? {
        let leads = node.handle().wait_leader(group, TIMEOUT) == Some(id.parse()?);
        for handle in vec![node.handle(); if leads { in_flight.parse()? } else { 0 }] {
            runtime.spawn(async move {
                while handle.submit(group, &[0; 128], TIMEOUT).await.is_ok() {
                    COMMITS.fetch_add(1, Ordering::Relaxed);
                }
            });
        }
    }
    sleep(Duration::from_secs(2));
    COMMITS.store(0, Ordering::Relaxed);
    sleep(Duration::from_secs(5));
    println!("{}", COMMITS.load(Ordering::Relaxed) / 5);
    sleep(Duration::from_secs(1));
    Ok(())
}
