//! Reloads the `[tls]` files while the node runs, and reports problems with them.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use synod_transport::tls::Tls;

use super::event_log::LogDedup;
use super::{Node, spawn};
use crate::clock::now_ns;
use crate::monitoring::CertificateMetrics;
use crate::node::mailbox::Mail;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

impl Node {
    pub(super) fn watch_certificates(&mut self) {
        let Some(tls) = self.shared.tls.clone() else { return };
        if tls.settings().accept_plaintext {
            tracing::warn!(
                "`accept_plaintext` admits unauthenticated connections: remove it once all nodes and clients have TLS"
            );
        }
        let shared = Arc::clone(&self.shared);
        let senders = self.senders.clone();
        let logged = LogDedup::default();
        self.threads.push(spawn("synod-certs", move || {
            while !shared.ended.load(Ordering::Relaxed) {
                if tls.reload() {
                    tracing::info!("the files of [tls] have changed and are in use: the certificate {}", tls.expiry());
                    for sender in senders.iter() {
                        sender.send_wait(Mail::Revoked);
                    }
                }
                for problem in problems(&tls).iter().filter(|problem| logged.should_log(problem, now_ns())) {
                    tracing::warn!("{problem}");
                }
                std::thread::park_timeout(POLL_INTERVAL);
            }
        }));
    }
}

fn problems(tls: &Tls) -> Vec<String> {
    let describe = |error| {
        format!(
            "{error}. The node is still using the TLS files it loaded earlier, but would fail to restart. Fix the file"
        )
    };
    tls.errors().into_iter().map(describe).chain(tls.warning()).collect()
}

pub(super) fn metrics(tls: &Tls) -> CertificateMetrics {
    let settings = tls.settings();
    let errors = tls.errors();
    let files = [&settings.certificate, &settings.key, &settings.ca].into_iter().chain(&settings.revoked);
    CertificateMetrics {
        file: settings.certificate.display().to_string(),
        seconds_left: tls.expiry().seconds_left(),
        files: files.map(|file| (file.display().to_string(), errors.iter().any(|error| error.file == *file))).collect(),
        problems: problems(tls),
    }
}
