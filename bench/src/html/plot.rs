//! The plots of the HTML report, as inline SVG.
//!
//! Plots are drawn oversized, so that integer coordinates are precise enough. Logarithmic axes are linear axes over
//! logarithms with custom labels, so that the labels fall on round percentiles and latencies.

mod scale;
mod timeline;

use plotters::coord::Shift;
use plotters::prelude::*;

use self::scale::{Axis, latency_axis, latency_label, linear_axis, nines_label, rate_label};
pub(super) use self::timeline::{errors, heat_map, latency, seconds_per_point, throughput};
use super::HtmlError;
use crate::histogram::LatencyHistogram;
use crate::report::Report;

const SIZE: (u32, u32) = (960, 560);
const WIDE: (u32, u32) = (1980, 720);
const FONT: (&str, u32) = ("sans-serif", 31);

// The style sheet matches these exact colour values.
const INK: RGBColor = RGBColor(0x1c, 0x23, 0x30);
const GRID: RGBColor = RGBColor(0xe1, 0xe5, 0xea);
const OUTAGE: RGBColor = RGBColor(0xb9, 0x1c, 0x1c);
pub(super) const SERIES: [RGBColor; 8] = [
    RGBColor(0x25, 0x63, 0xeb),
    RGBColor(0xd9, 0x77, 0x06),
    RGBColor(0x05, 0x96, 0x69),
    RGBColor(0xdb, 0x27, 0x77),
    RGBColor(0x7c, 0x3a, 0xed),
    RGBColor(0x08, 0x91, 0xb2),
    RGBColor(0x85, 0x4d, 0x0e),
    RGBColor(0x64, 0x74, 0x8b),
];

const LINE_WIDTH: u32 = 4;
const DOT_RADIUS: i32 = 6;

type Area<'a> = DrawingArea<SVGBackend<'a>, Shift>;
type Chart<'a, 'b> = ChartContext<'a, SVGBackend<'b>, Cartesian2d<Axis, Axis>>;
type Drawn = Result<(), Box<dyn std::error::Error>>;
/// The SVG text of a plot; `None` if nothing was measured.
type Plot = Result<Option<String>, HtmlError>;
/// Latencies in microseconds over the number of nines of their percentile: log10 of 1 / (1 - percentile).
type Percentiles = Vec<(f64, f64)>;

fn colour(series: usize) -> RGBColor {
    SERIES[series % SERIES.len()]
}

/// The percentile curve of a histogram.
pub(crate) fn percentile_points(latencies: &LatencyHistogram) -> Percentiles {
    const STEPS_PER_HALF: u32 = 10;
    let end = (latencies.count() as f64).log10().max(1.0);
    let steps = latencies.as_hdr().iter_quantiles(STEPS_PER_HALF);
    steps.map(|step| (nines(step.quantile_iterated_to()).min(end), step.value_iterated_to() as f64 / 1e3)).collect()
}

/// The percentile curve of a report that has no histogram.
pub(crate) fn summary_points(report: &Report) -> Percentiles {
    let us = &report.latency_us;
    let end = (report.commits.unwrap_or(0) as f64).log10().max(1.0);
    let known = [(0.5, us.p50), (0.9, us.p90), (0.99, us.p99), (0.999, us.p999), (0.9999, us.p9999), (1.0, us.max)];
    known.into_iter().filter_map(|(quantile, us)| Some((nines(quantile).min(end), us?))).collect()
}

fn nines(quantile: f64) -> f64 {
    (1.0 / (1.0 - quantile)).log10()
}

/// Latency by percentile, for curves with the index of their series.
pub(crate) fn percentiles(curves: &[(usize, Percentiles)]) -> Plot {
    let points = || curves.iter().flat_map(|(_, points)| points);
    let Some(end) = points().map(|(nines, _)| nines.max(1.0)).reduce(f64::max) else { return Ok(None) };
    let y = latency_axis(points().map(|(_, us)| *us));
    // Beyond 99.999% the labels are so long that only every other one fits.
    let stride = if end < 6.0 { 1 } else { 2 };
    let x = Axis { range: 0.0..end, labels: (0..=end as u32).step_by(stride).map(f64::from).collect() };
    draw("latency by percentile", SIZE, |root| {
        let mut chart = frame(root, &x, &y, &nines_label, &log_latency_label)?;
        curves.iter().try_for_each(|(series, points)| {
            line(&mut chart, points.iter().map(|(x, us)| (*x, log(*us))).collect(), colour(*series))
        })
    })
}

/// One step of a sweep.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LoadPoint {
    pub(crate) throughput: f64,
    pub(crate) p50_us: f64,
    pub(crate) p99_us: f64,
    pub(crate) counts: bool,
}

/// Latency against throughput, a curve for each series, and a line at the p99 to keep.
pub(crate) fn load_curves(curves: &[Vec<LoadPoint>], limit_us: Option<f64>) -> Plot {
    const MARK_RADIUS: i32 = 10;
    let points = || curves.iter().flatten();
    if points().next().is_none() {
        return Ok(None);
    }
    // The margin keeps round rates off the axis itself.
    let x = latency_axis(points().flat_map(|point| [0.97 * point.throughput, point.throughput]));
    let y = latency_axis(points().flat_map(|point| [point.p50_us, point.p99_us]).chain(limit_us.map(|us| 1.01 * us)));
    draw("latency against throughput", WIDE, |root| {
        let mut chart = frame(root, &x, &y, &|x| format!("{}/s", rate_label(10_f64.powf(x))), &log_latency_label)?;
        if let Some(limit) = limit_us.map(log) {
            let ends = [(x.range.start, limit), (x.range.end, limit)];
            chart.draw_series(DashedLineSeries::new(ends, 16, 12, INK.stroke_width(3)))?;
        }
        for (series, points) in curves.iter().enumerate() {
            let colour = colour(series);
            let p50 = || points.iter().map(|point| (log(point.throughput), log(point.p50_us)));
            let p99 = || points.iter().map(|point| (log(point.throughput), log(point.p99_us)));
            chart.draw_series(LineSeries::new(p50(), colour.mix(0.7).stroke_width(2)))?;
            chart.draw_series(p50().map(|at| Circle::new(at, 4, colour.filled())))?;
            chart.draw_series(LineSeries::new(p99(), colour.stroke_width(LINE_WIDTH + 1)))?;
            for (at, point) in p99().zip(points) {
                if point.counts {
                    chart.draw_series([Circle::new(at, MARK_RADIUS, colour.filled())])?;
                } else {
                    chart.draw_series([Cross::new(at, MARK_RADIUS + 2, colour.stroke_width(LINE_WIDTH))])?;
                }
            }
        }
        Ok(())
    })
}

/// Named rows, each with a bar of microseconds for every series.
pub(crate) fn latency_bars(rows: &[(&str, Vec<Option<f64>>)]) -> Plot {
    const ROW_HEIGHT: f64 = 0.8;
    let Some(most) = rows.iter().flat_map(|(_, bars)| bars).flatten().copied().reduce(f64::max) else {
        return Ok(None);
    };
    let names: Vec<_> = rows.iter().map(|(name, _)| *name).collect();
    draw("phases", SIZE, |root| {
        let mut chart = rows_frame(root, most, &names)?;
        for (row, (_, bars)) in rows.iter().enumerate() {
            let edge = |series: usize| row as f64 + ROW_HEIGHT * (series as f64 / bars.len() as f64 - 0.5);
            for (series, us) in bars.iter().enumerate() {
                let corners = us.map(|us| [(0.0, edge(series)), (us, edge(series + 1))]);
                chart.draw_series(corners.map(|corners| Rectangle::new(corners, colour(series).filled())))?;
            }
        }
        Ok(())
    })
}

/// Axes for named rows, from top to bottom, of latencies up to `most_us`.
fn rows_frame<'a, 'b>(
    root: &'a Area<'b>,
    most_us: f64,
    names: &[&str],
) -> Result<Chart<'a, 'b>, Box<dyn std::error::Error>> {
    let rows = Axis { range: names.len() as f64 - 0.5..-0.5, labels: (0..names.len()).map(|row| row as f64).collect() };
    let name = |row: f64| names.get(row.round() as usize).copied().unwrap_or_default().to_owned();
    frame(root, &linear_axis(most_us), &rows, &latency_label, &name)
}

/// Plots the top-level phases: a bar for each mean latency, and a line from the median to the p99.
pub(super) fn phases(report: &Report) -> Plot {
    const BAR_HALF: f64 = 0.33;
    let mut rows = report.phase_rows();
    rows.retain(|row| row.depth == 0 && row.is_of_main_load && row.us.mean.is_some_and(|mean| 0.0 < mean));
    let labels = Vec::from_iter(rows.iter().map(|row| row.label));
    let measured = rows.iter().flat_map(|row| [row.us.mean, row.us.p99]).flatten();
    let Some(most) = measured.reduce(f64::max) else { return Ok(None) };
    draw("phases", SIZE, |root| {
        let mut chart = rows_frame(root, most, &labels)?;
        for (row, us) in rows.iter().map(|row| row.us).enumerate() {
            let at = row as f64;
            if let Some(mean) = us.mean {
                let bar = [(0.0, at - BAR_HALF), (mean, at + BAR_HALF)];
                chart.draw_series([Rectangle::new(bar, SERIES[0].filled())])?;
            }
            if let (Some(p50), Some(p99)) = (us.p50, us.p99) {
                line(&mut chart, vec![(p50, at), (p99, at)], SERIES[1])?;
            }
        }
        Ok(())
    })
}

/// Renders one plot as SVG text.
fn draw(plot: &'static str, size: (u32, u32), paint: impl FnOnce(&Area<'_>) -> Drawn) -> Plot {
    let mut svg = String::new();
    let root = SVGBackend::with_string(&mut svg, size).into_drawing_area();
    let painted = paint(&root).and_then(|()| Ok(root.present()?));
    drop(root);
    match painted {
        Ok(()) => Ok(Some(svg)),
        Err(reason) => Err(HtmlError { plot, reason: reason.to_string() }),
    }
}

/// Axes with their labels and a light grid.
fn frame<'a, 'b>(
    root: &'a Area<'b>,
    x: &Axis,
    y: &Axis,
    x_label: &dyn Fn(f64) -> String,
    y_label: &dyn Fn(f64) -> String,
) -> Result<Chart<'a, 'b>, Box<dyn std::error::Error>> {
    const CHARACTER_WIDTH: usize = 15;
    let widest = y.labels.iter().map(|at| y_label(*at).chars().count()).max().unwrap_or(0);
    let mut chart = ChartBuilder::on(root)
        .margin(16)
        .margin_right(60)
        .x_label_area_size(52)
        .y_label_area_size((24 + widest * CHARACTER_WIDTH) as u32)
        .build_cartesian_2d(x.clone(), y.clone())?;
    chart
        .configure_mesh()
        .x_labels(x.labels.len())
        .y_labels(y.labels.len())
        .x_label_formatter(&|at| x_label(*at))
        .y_label_formatter(&|at| y_label(*at))
        .label_style(FONT.into_font().color(&INK))
        .axis_style(INK)
        .bold_line_style(GRID.stroke_width(2))
        .light_line_style(TRANSPARENT)
        .draw()?;
    Ok(chart)
}

/// A line with a dot at each point if there are few, so that a lone point is visible.
fn line(chart: &mut Chart<'_, '_>, points: Vec<(f64, f64)>, colour: RGBColor) -> Drawn {
    const DOTTED_MAX: usize = 40;
    if points.len() <= DOTTED_MAX {
        chart.draw_series(points.iter().map(|at| Circle::new(*at, DOT_RADIUS, colour.filled())))?;
    }
    chart.draw_series(LineSeries::new(points, colour.stroke_width(LINE_WIDTH)))?;
    Ok(())
}

fn log_latency_label(log_us: f64) -> String {
    latency_label(10_f64.powf(log_us))
}

/// The logarithm of a latency; anything too short to measure counts as a nanosecond.
fn log(us: f64) -> f64 {
    us.max(1e-3).log10()
}
