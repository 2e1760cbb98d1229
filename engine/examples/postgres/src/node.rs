//! A receiver that is also one of the cluster's nodes.

use std::path::Path;

use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::iterator::Signals;
use synod::{Config, Node, Options};

use crate::receive::Primary;
use crate::wal::Store;
use crate::{Result, invalid, receive};

/// Runs until a signal arrives, even if the receiver fails: the quorum may need this node, above all during a failover.
pub(crate) async fn run(mut store: Store, primary: &Primary, config: &Path) -> Result<()> {
    let config = Config::read(config)?;
    if !config.cluster.eq_ignore_ascii_case(&store.cluster.cluster) {
        return Err(invalid("--node and --cluster belong to different clusters"));
    }
    // A stalled reader of stderr must not block the shards.
    let (log, _flushes) = tracing_appender::non_blocking(std::io::stderr());
    tracing_subscriber::fmt().with_writer(log).with_ansi(false).init();
    let node = Node::start(config, Options::default()).map_err(invalid)?;
    store.log = node.handle().open_log(store.group);
    let (mut signals, (stop, stopped)) = (Signals::new([SIGINT, SIGTERM])?, tokio::sync::oneshot::channel());
    std::thread::spawn(move || stop.send(signals.forever().next()));
    let receiver = async {
        if let Err(error) = receive::run(&store, primary, Some(&node)).await {
            eprintln!("the receiver has stopped, and its node keeps running: {error}");
        }
        std::future::pending().await
    };
    tokio::select! { () = receiver => {}, _ = stopped => {} }
    node.shutdown();
    Ok(())
}
