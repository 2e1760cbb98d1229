//! The plot of latency against throughput, as SVG.
//!
//! It has no background, and only colours of medium brightness, since an image cannot know the theme of its page.

use crate::figures::{P50, P99, RATE};
use crate::plan;
use crate::results::Results;
use crate::run::{Load, Run};
use crate::table::rounded;

const TEXT: &str = "#768390";
/// For the systems of [`plan::CURVES`]: a colour, and a marker that tells them apart without colour.
const STYLES: [(&str, &str); 5] = [
    ("#2f81f7", "m-4 0a4 4 0 1 0 8 0a4 4 0 1 0-8 0"),
    ("#2f81f7", "m0 4.2l4-7h-8z"),
    ("#e06c1b", "m-3-3h6v6h-6z"),
    ("#22a06b", "m0-4.2l4 7h-8z"),
    ("#b362d9", "m0-4.2l4.2 4.2l-4.2 4.2l-4.2-4.2z"),
];
const PANEL_WIDTH: f64 = 288.0;
const TOP: f64 = 92.0;
const BOTTOM: f64 = 322.0;
const LATENCY_MAX_US: f64 = 100_000.0;

/// A run's result in the plot.
pub struct Point {
    entries_per_second: f64,
    p50_us: f64,
    p99_us: f64,
}

impl Point {
    pub fn new(figure: impl Fn(&str) -> Option<f64>) -> Option<Self> {
        Some(Self { entries_per_second: figure(RATE)?, p50_us: figure(P50)? * 1e3, p99_us: figure(P99)? * 1e3 })
    }

    /// Whether the system fell behind the rate that `run` offered. A stall at the end of a run also lowers the
    /// throughput, but only a backlog raises the median latency.
    pub fn is_saturated(&self, run: &Run) -> bool {
        matches!(run.load(), Some(Load::Open { rate, .. }) if self.entries_per_second < 0.9 * f64::from(rate))
            && 10_000.0 < self.p50_us
    }
}

/// A system's medians up to its saturation. A rate that most rounds did not reach is left out.
fn curve(results: &Results, line: plan::Curve) -> Vec<Point> {
    let rounds = plan::curve(line).next().map_or(0, |run| results.count(&run));
    let mut points = Vec::new();
    for run in plan::curve(line).take_while(|run| rounds <= 2 * results.count(run)) {
        let Some(point) = Point::new(|name| results.median(&run, name)) else { break };
        let is_last = point.is_saturated(&run);
        points.push(point);
        if is_last {
            break;
        }
    }
    points
}

/// A linear axis of throughput, and a logarithmic one of latency.
struct Axes {
    rate_max: f64,
    latency_min_us: f64,
}

impl Axes {
    fn x(&self, rate: f64) -> f64 {
        PANEL_WIDTH * rate / self.rate_max
    }

    fn y(&self, latency_us: f64) -> f64 {
        BOTTOM - (BOTTOM - TOP) * (latency_us / self.latency_min_us).log(LATENCY_MAX_US / self.latency_min_us)
    }

    fn grid(&self, with_latencies: bool) -> String {
        let mut svg = String::new();
        let decades = std::iter::successors(Some(self.latency_min_us), |us| Some(us * 10.0));
        for latency_us in decades.take_while(|us| *us <= LATENCY_MAX_US) {
            let (y, ms) = (self.y(latency_us), rounded(latency_us / 1e3, 1));
            svg += &format!("<path d='M0 {y:.1}h{PANEL_WIDTH}' stroke='{TEXT}' stroke-opacity='.3'/>\n");
            if with_latencies {
                svg += &format!("<text x='-8' y='{:.1}' text-anchor='end'>{ms} ms</text>\n", y + 4.0);
            }
        }
        let power = 10_f64.powf((self.rate_max / 5.0).log10().floor());
        let step = [1.0, 2.0, 5.0].into_iter().find(|step| self.rate_max < 6.0 * step * power).unwrap_or(10.0) * power;
        for rate in (0..).map(|tick| f64::from(tick) * step).take_while(|rate| *rate <= self.rate_max) {
            let label = match rate {
                0.0 => "0".to_owned(),
                ..1e6 => format!("{}k", rate / 1e3),
                _ => format!("{}M", rate / 1e6),
            };
            let x = self.x(rate);
            svg += &format!("<path d='M{x:.1} {BOTTOM}v5' stroke='{TEXT}'/>");
            svg += &format!("<text x='{x:.1}' y='{}' text-anchor='middle'>{label}</text>\n", BOTTOM + 20.0);
        }
        svg + &format!("<path d='M0 {BOTTOM}h{PANEL_WIDTH}' stroke='{TEXT}'/>\n")
    }
}

/// A line with a marker at each point, in the style of system number `system`.
fn line(system: usize, points: &[(f64, f64)], markers: &[(f64, f64)]) -> String {
    let ((colour, marker), width) = (STYLES[system], if system == 0 { 3.0 } else { 1.75 });
    let points: Vec<_> = points.iter().map(|(x, y)| format!("{x:.1},{y:.1}")).collect();
    let markers: Vec<_> = markers.iter().map(|(x, y)| format!("M{x:.1} {y:.1}{marker}")).collect();
    format!(
        "<polyline points='{}' fill='none' stroke='{colour}' stroke-width='{width}'/><path d='{}' fill='{colour}'/>\n",
        points.join(" "),
        markers.concat()
    )
}

/// `None` unless every system is measured.
pub fn svg(results: &Results) -> Option<String> {
    let curves = plan::CURVES.map(|line| curve(results, line));
    if curves.iter().any(Vec::is_empty) {
        return None;
    }
    let points = || curves.iter().flatten();
    let lowest_us = points().map(|point| point.p50_us).fold(1e3, f64::min).max(1.0);
    let axes = Axes {
        rate_max: 1.04 * points().map(|point| point.entries_per_second).fold(0.0, f64::max),
        latency_min_us: 10_f64.powf(lowest_us.log10().floor()),
    };
    let mut svg = format!(
        "<svg xmlns='http://www.w3.org/2000/svg' width='700' height='372' viewBox='0 0 700 372' role='img' fill='{TEXT}' \
         font-family='system-ui,-apple-system,Segoe UI,Helvetica,Arial,sans-serif' font-size='13' stroke-linejoin='round'>\n\
         <title>Commit latency against throughput, of Synod and three other replication libraries</title>\n\
         <clipPath id='panel'><path d='M-6 {TOP}H320V{BOTTOM}H-6z'/></clipPath>\n\
         <text x='350' y='18' text-anchor='middle' font-size='14'>\
         One group of three replicas on one host, 128-byte entries, every vote synced to disk</text>\n"
    );
    for (system, (name, ..)) in plan::CURVES.iter().enumerate() {
        let (x, colour) = ([18.0, 174.0, 346.0, 448.0, 584.0][system], STYLES[system].0);
        svg += &line(system, &[(x, 43.0), (x + 26.0, 43.0)], &[(x + 13.0, 43.0)]);

        svg +=
            &format!("<text x='{}' y='48' fill='{colour}' font-size='14' font-weight='600'>{name}</text>\n", x + 33.0);
    }
    for (left, title, is_median) in [(62, "Median commit latency", true), (392, "99th percentile", false)] {
        svg += &format!("<g transform='translate({left})'>\n{}", axes.grid(is_median));
        svg += &format!("<text y='{}' font-size='14' font-weight='600'>{title}</text>\n", TOP - 10.0);
        svg += &format!(
            "<text x='{}' y='364' text-anchor='middle'>committed entries per second</text>\n",
            PANEL_WIDTH / 2.0
        );
        svg += "<g clip-path='url(#panel)'>\n";
        // In reverse, so that Synod's line is on top.
        for (system, curve) in curves.iter().enumerate().rev() {
            let latency = |point: &Point| if is_median { point.p50_us } else { point.p99_us };
            let points: Vec<_> =
                curve.iter().map(|point| (axes.x(point.entries_per_second), axes.y(latency(point)))).collect();
            let visible: Vec<_> = points.iter().copied().filter(|(_, y)| TOP + 4.0 <= *y).collect();
            svg += &line(system, &points, &visible);
        }
        svg += "</g></g>\n";
    }
    Some(svg + "</svg>\n")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::results::tests::{results, run};

    #[test]
    fn a_stall_is_not_saturation() {
        let point = |p50_us| Point { entries_per_second: 3_000.0, p50_us, p99_us: p50_us };
        assert_eq!([800.0, 50_000.0].map(|p50_us| point(p50_us).is_saturated(&run(5_000))), [false, true]);
    }

    #[test]
    fn a_curve_ends_at_saturation_or_where_most_rounds_did() {
        let rates = |records: &[_]| -> Vec<_> {
            curve(&results(records), plan::CURVES[0]).iter().map(|point| point.entries_per_second).collect()
        };
        assert_eq!(rates(&[(1, 5_000, 5e3), (1, 60_000, 4e4), (1, 150_000, 5e4)]), [5e3, 4e4]);
        assert_eq!(rates(&[(1, 5_000, 5e3), (2, 5_000, 5e3), (3, 5_000, 5e3), (3, 60_000, 6e4)]), [5e3]);
    }
}
