//! The plots over time. Long runs are drawn in columns of several seconds, so that the size of the page is bounded.

use std::collections::BTreeSet;

use plotters::prelude::*;

use super::scale::{self, Axis, latency_axis, linear_axis, time_axis};
use super::{
    Area, Chart, Drawn, INK, OUTAGE, Plot, SERIES, SIZE, WIDE, colour, draw, frame, line, log, log_latency_label,
};
use crate::account::Reason;
use crate::histogram::LatencyHistogram;
use crate::report::{EventKind, Operations, Report, Second};

const LINE_POINTS_MAX: u32 = 400;
const HEAT_COLUMNS_MAX: u32 = 160;
const HEAT_ROWS: usize = 32;
const HEAT_SHADES: f64 = 8.0;
/// Events of one kind that are closer than this share of the run get one mark.
const MARKS_MAX: f64 = 400.0;
/// More vertical lines would hide the plot.
const EVENT_LINES_MAX: usize = 20;
const LANES: [(EventKind, &str, usize); 4] = [
    (EventKind::Pause, "pause", 1),
    (EventKind::Checkpoint, "checkpoint", 2),
    (EventKind::Election, "election", 3),
    (EventKind::Other, "other", 4),
];

fn end(report: &Report) -> u32 {
    report.timeline.iter().map(|second| second.second + 1).max().unwrap_or(1)
}

/// The seconds behind one point of the line plots.
pub(crate) fn seconds_per_point(report: &Report) -> u32 {
    end(report).div_ceil(LINE_POINTS_MAX)
}

/// The timeline in columns of `width` seconds, each with its start and end.
fn columns(timeline: &[Second], width: u32) -> impl Iterator<Item = (f64, f64, &[Second])> {
    let columns = timeline.chunk_by(move |a, b| a.second / width == b.second / width);
    columns.map(|seconds| (seconds[0].second.into(), f64::from(seconds[seconds.len() - 1].second) + 1.0, seconds))
}

/// Axes over the time of a run, with its outages and rare events.
fn time_frame<'a, 'b>(
    root: &'a Area<'b>,
    report: &Report,
    operations: &Operations<'_>,
    y: &Axis,
    y_label: &dyn Fn(f64) -> String,
) -> Result<Chart<'a, 'b>, Box<dyn std::error::Error>> {
    let mut chart = frame(root, &time_axis(end(report)), y, &scale::time_label(end(report)), y_label)?;
    let end = f64::from(end(report));
    for time in operations.outages().iter().map(|outage| outage.time()).filter(|time| time.start < end) {
        // Even in a long run, an outage is wide enough to be seen.
        let corners = [(time.start, y.range.start), (time.end.max(time.start + end / MARKS_MAX).min(end), y.range.end)];
        chart.draw_series([Rectangle::new(corners, OUTAGE.mix(0.2).filled())])?;
    }
    event_lines(&mut chart, report, y)?;
    Ok(chart)
}

/// Successes per second: the mean of each column, its worst second if it has several, and the rate that it should have.
pub(crate) fn throughput(
    report: &Report,
    operations: &Operations<'_>,
    target: Option<&dyn Fn(u32) -> Option<f64>>,
) -> Plot {
    let width = seconds_per_point(report);
    let mut targets = Vec::new();
    let (mut means, mut lows) = (Vec::new(), Vec::new());
    for (start, end, seconds) in columns(operations.timeline, width) {
        let middle = seconds[seconds.len() / 2].second;
        targets.extend(target.and_then(|target| target(middle)).map(|rate| (start.midpoint(end), rate)));
        let rates = || seconds.iter().map(|second| second.commits as f64 / report.length_of(second));
        means.push((start.midpoint(end), rates().sum::<f64>() / seconds.len() as f64));
        lows.push((start.midpoint(end), rates().fold(f64::MAX, f64::min)));
    }
    let (Some(&(first, _)), Some(&(last, _))) = (means.first(), means.last()) else { return Ok(None) };
    let y = linear_axis(means.iter().chain(&targets).map(|(_, rate)| *rate).fold(0.0, f64::max));
    draw("throughput over time", SIZE, |root| {
        let mut chart = time_frame(root, report, operations, &y, &scale::rate_label)?;
        chart
            .draw_series([Polygon::new([&[(first, 0.0)], &means[..], &[(last, 0.0)]].concat(), SERIES[0].mix(0.15))])?;
        if 1 < width {
            line(&mut chart, lows, SERIES[1])?;
        }
        line(&mut chart, means, SERIES[0])?;
        chart.draw_series(DashedLineSeries::new(targets, 4, 8, INK.stroke_width(4)))?;
        Ok(())
    })
}

/// The errors of each column, stacked in the order of `reasons`.
pub(crate) fn errors(report: &Report, operations: &Operations<'_>, reasons: &[Reason]) -> Plot {
    let columns = || columns(operations.timeline, seconds_per_point(report));
    let count = |seconds: &[Second], reason| {
        seconds.iter().map(|second| second.errors_by_reason.of(reason) as f64).sum::<f64>()
    };
    let heights = columns().map(|(.., seconds)| reasons.iter().map(|reason| count(seconds, *reason)).sum());
    // With at least 5, every label is a whole number.
    let y = linear_axis(heights.fold(5.0, f64::max));
    draw("errors over time", SIZE, |root| {
        let mut chart = time_frame(root, report, operations, &y, &scale::rate_label)?;
        for (start, end, seconds) in columns() {
            let mut low = 0.0;
            for (series, reason) in reasons.iter().enumerate() {
                let high = low + count(seconds, *reason);
                if low < high {
                    chart
                        .draw_series([Rectangle::new([(start, low), (end, high)], colour(series).mix(0.8).filled())])?;
                }
                low = high;
            }
        }
        Ok(())
    })
}

/// The p50 and the p99 of each column's worst second.
pub(crate) fn latency(report: &Report, operations: &Operations<'_>) -> Plot {
    let worst = |value: fn(&Second) -> Option<f64>| -> Vec<_> {
        let columns = columns(operations.timeline, seconds_per_point(report));
        columns
            .map(|(start, end, seconds)| (start.midpoint(end), seconds.iter().filter_map(value).reduce(f64::max)))
            .collect()
    };
    let lines = [worst(|second| second.p50_us), worst(|second| second.p99_us)];
    let measured = || lines.iter().flatten().filter_map(|(_, us)| *us);
    if measured().next().is_none() {
        return Ok(None);
    }
    let y = latency_axis(measured());
    draw("latency over time", SIZE, |root| {
        let mut chart = time_frame(root, report, operations, &y, &log_latency_label)?;
        for (points, colour) in lines.iter().zip(SERIES) {
            // A second in which nothing ended has no latency: the line breaks there.
            for stretch in points.split(|(_, us)| us.is_none()).filter(|stretch| !stretch.is_empty()) {
                line(&mut chart, stretch.iter().filter_map(|(x, us)| Some((*x, log((*us)?)))).collect(), colour)?;
            }
        }
        Ok(())
    })
}

/// The latencies of `seconds` in microseconds, with their counts.
fn latencies(seconds: &[Second]) -> impl Iterator<Item = (f64, u64)> {
    let texts = seconds.iter().filter_map(|second| second.histogram.as_deref());
    texts.flat_map(LatencyHistogram::buckets).map(|(ns, count)| (ns as f64 / 1e3, count))
}

/// The number of entries by time and latency, below a lane for each kind of event.
pub(crate) fn heat_map(report: &Report) -> Plot {
    if latencies(&report.timeline).next().is_none() {
        return Ok(None);
    }
    let latency = latency_axis(latencies(&report.timeline).map(|(us, _)| us));
    let (bottom, top) = (latency.range.start, latency.range.end);
    let row_height = (top - bottom) / HEAT_ROWS as f64;
    let count_rows = |(start, end, seconds)| {
        let mut rows = [0.0; HEAT_ROWS];
        for (us, count) in latencies(seconds) {
            rows[(((log(us) - bottom) / row_height) as usize).min(HEAT_ROWS - 1)] += count as f64;
        }
        (start, end, rows)
    };
    let cells: Vec<_> = columns(&report.timeline, end(report).div_ceil(HEAT_COLUMNS_MAX)).map(count_rows).collect();
    let fullest = cells.iter().flat_map(|(_, _, rows)| *rows).fold(1.0, f64::max);
    // Logarithmic and rounded up, so that a single slow entry among millions is visible.
    let shade = |count: f64| (HEAT_SHADES * count.ln_1p() / fullest.ln_1p()).ceil();

    let lane_height = (top - bottom) / 11.0;
    let lanes = LANES.into_iter().filter(|(kind, ..)| report.events.iter().any(|event| event.kind == *kind));
    let lanes: Vec<_> =
        lanes.zip(1..).map(|(lane, position)| (lane, top + lane_height * f64::from(position))).collect();
    let y = Axis {
        range: bottom..lanes.last().map_or(top, |(_, y)| y + lane_height / 2.0),
        labels: latency.labels.into_iter().chain(lanes.iter().map(|(_, y)| *y)).collect(),
    };
    let label = |y: f64| {
        lanes
            .iter()
            .find(|lane| lane.1 == y)
            .map_or_else(|| log_latency_label(y), |((_, name, _), _)| (*name).to_owned())
    };
    draw("the heat map", WIDE, |root| {
        let mut chart = time_frame(root, report, &report.entries(), &y, &label)?;
        for (start, end, rows) in cells {
            let mut low = bottom;
            for alike in rows.map(shade).chunk_by(|a, b| a == b) {
                let high = low + row_height * alike.len() as f64;
                if 0.0 < alike[0] {
                    let colour = SERIES[0].mix(0.18 + 0.82 * (alike[0] / HEAT_SHADES).powf(1.5));
                    chart.draw_series([Rectangle::new([(start, low), (end, high)], colour.filled())])?;
                }
                low = high;
            }
        }
        for &((kind, _, colour), y) in &lanes {
            let marks = event_times(report, |other| other == kind).into_iter();
            chart.draw_series(marks.map(|at| TriangleMarker::new((at, y), 13, SERIES[colour].filled())))?;
        }
        Ok(())
    })
}

/// The times of some kinds of events, without those that a plot could not tell apart.
fn event_times(report: &Report, is_wanted: impl Fn(EventKind) -> bool) -> Vec<f64> {
    let (end, mut taken) = (f64::from(end(report)), BTreeSet::new());
    let times = report.events.iter().filter(|event| is_wanted(event.kind)).map(|event| event.at_seconds);
    times.filter(|at| (0.0..=end).contains(at) && taken.insert((at / end * MARKS_MAX) as u32)).collect()
}

/// Draws a vertical line at each election, kill or restart.
fn event_lines(chart: &mut Chart<'_, '_>, report: &Report, y: &Axis) -> Drawn {
    let times = event_times(report, |kind| !kind.is_routine());
    for at in times.iter().filter(|_| times.len() <= EVENT_LINES_MAX) {
        chart.draw_series(DashedLineSeries::new(
            [(*at, y.range.start), (*at, y.range.end)],
            12,
            12,
            INK.stroke_width(2),
        ))?;
    }
    Ok(())
}
