//! Encodes metric families in the Prometheus or OpenMetrics text format.

use std::collections::BTreeSet;
use std::fmt;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, MetricEncoder, NoLabelSet, prometheus_text, text};
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::Registry;

use super::{Family, Value};

const OPEN_METRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// The content type and the text, for a client with this `Accept` header.
pub(super) fn encode(families: Vec<Family>, accept: &str) -> (&'static str, String) {
    let mut registry = Registry::default();
    let mut out = String::new();
    registry.register_collector(Box::new(Families(families)));
    let kind = if accept.contains("application/openmetrics-text") {
        text::encode(&mut out, &registry).map(|()| OPEN_METRICS)
    } else {
        prometheus_text::encode(&mut out, &registry).map(|()| prometheus_text::CONTENT_TYPE)
    };
    (kind.expect("a string takes all"), out)
}

impl super::Metrics {
    /// The [families](Self::families) in Prometheus's text format, for your own HTTP server. Needs the feature `metrics`.
    pub fn to_prometheus(&self) -> String {
        encode(self.families(), "").1
    }
}

#[derive(Debug)]
struct Families(Vec<Family>);

impl Collector for Families {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let mut names = BTreeSet::new();
        for Family { name, help, samples } in &self.0 {
            let kind = match samples.first() {
                None => continue,
                Some((_, Value::Counter(_))) => MetricType::Counter,
                Some((_, Value::Gauge(_))) => MetricType::Gauge,
                Some((_, Value::Histogram(_))) => MetricType::Histogram,
            };
            // One malformed or repeated family of the embedder's would make Prometheus drop the whole scrape.
            let name = valid_name(name.trim_end_matches("_total"));
            if !names.insert(name.clone()) {
                continue;
            }
            let help = help.replace(['\n', '\r'], " ").replace('\\', "/").replace('"', "'");
            let mut family = encoder.encode_descriptor(&name, &help, None, kind)?;
            for (labels, value) in samples {
                if labels.is_empty() {
                    encode_value(&mut family, value)?;
                } else {
                    encode_value(&mut family.encode_family(labels)?, value)?;
                }
            }
        }
        Ok(())
    }
}

fn valid_name(name: &str) -> String {
    let name = name.replace(|letter: char| !letter.is_ascii_alphanumeric() && letter != ':', "_");
    if name.starts_with(|first: char| !first.is_ascii_digit()) { name } else { format!("_{name}") }
}

fn encode_value(encoder: &mut MetricEncoder<'_>, value: &Value) -> fmt::Result {
    match value {
        Value::Counter(value) => encoder.encode_counter::<NoLabelSet, _, f64>(value, None),
        Value::Gauge(value) => encoder.encode_gauge(value),
        Value::Histogram(times) => {
            let buckets: Vec<_> = times.iter().collect();
            encoder.encode_histogram::<NoLabelSet>(times.sum(), times.count(), &buckets, None)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::monitoring::Buckets;

    #[test]
    fn no_name_or_help_of_an_embedder_makes_a_malformed_line() {
        let gauge = |name, help| Family { name, help, samples: vec![(Vec::new(), Value::Gauge(1.0))] };
        for accept in ["text/plain", OPEN_METRICS] {
            let families =
                vec![gauge("cache.hit-ratio", "Two\nlines \\."), gauge("cache_hit_ratio", ""), gauge("5xx", "Ok.")];
            let (_, text) = encode(families, accept);
            let lines = Vec::from_iter(text.lines().filter(|line| !line.starts_with("# TYPE") && *line != "# EOF"));
            let help = "# HELP cache_hit_ratio Two lines /.";
            assert_eq!(lines, [help, "cache_hit_ratio 1.0", "# HELP _5xx Ok.", "_5xx 1.0"]);
        }
    }

    /// Without that bucket, Prometheus computes no quantile.
    #[test]
    fn a_histogram_ends_with_one_infinite_bucket_in_both_formats() {
        for accept in ["text/plain", OPEN_METRICS] {
            let samples = vec![(Vec::new(), Value::Histogram(Buckets::default()))];
            let (_, text) = encode(vec![Family { name: "wait_seconds", help: "Waits.", samples }], accept);
            let bounds: Vec<f64> = text.lines().filter_map(|line| line.split('"').nth(1)?.parse().ok()).collect();
            let (last, finite) = bounds.split_last().unwrap();
            assert!(last.is_infinite() && finite.iter().all(|bound| *bound < 60.0), "{text}");
        }
    }
}
