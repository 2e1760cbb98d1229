//! HdrHistogram's interval log: one histogram of nanoseconds for each second of the timeline. Those of reads have a tag.

use std::error::Error;
use std::time::{Duration, SystemTime};

use hdrhistogram::serialization::V2DeflateSerializer;
use hdrhistogram::serialization::interval_log::{IntervalLogWriterBuilder, Tag};

use super::Report;
use crate::format::printable;
use crate::histogram::LatencyHistogram;

const LEGEND: &str = "\"StartTimestamp\",\"Interval_Length\",\"Interval_Max\",\"Interval_Compressed_Histogram\"\n";
/// Other tools write the column of maximums in milliseconds.
const NS_PER_MS: f64 = 1e6;

impl Report {
    pub(crate) fn hlog(&self) -> Result<Vec<u8>, Box<dyn Error + Send + Sync>> {
        let (mut log, mut serializer) = (Vec::new(), V2DeflateSerializer::new());
        let mut head = IntervalLogWriterBuilder::new();
        head.add_comment("[Histogram log format version 1.3]");
        head.add_comment(&format!(
            "[Times of all due operations in nanoseconds, until the response or the error, of: {}]",
            printable(&self.command)
        ));
        if let Some(start) = self.started_unix_seconds {
            let start = SystemTime::UNIX_EPOCH + Duration::try_from_secs_f64(start)?;
            head.with_start_time(start).with_base_time(start);
        }
        head.begin_log_with(&mut log, &mut serializer)?;
        // The library cannot write the legend, so a second writer continues after it.
        log.extend(LEGEND.as_bytes());
        let mut body = IntervalLogWriterBuilder::new();
        let mut writer = body.with_max_value_divisor(NS_PER_MS).begin_log_with(&mut log, &mut serializer)?;
        let reads = self.reads().map(|reads| reads.timeline).unwrap_or_default();
        for (position, of_entries) in self.timeline.iter().enumerate() {
            let start = Duration::from_secs(of_entries.second.into());
            let length = Duration::from_secs_f64(self.length_of(of_entries));
            for (second, tag) in [(Some(of_entries), None), (reads.get(position), Tag::new("reads"))] {
                if let Some(text) = second.and_then(|second| second.histogram.as_ref()) {
                    writer.write_histogram(LatencyHistogram::decode(text)?.as_hdr(), start, length, tag)?;
                }
            }
        }
        Ok(log)
    }
}
