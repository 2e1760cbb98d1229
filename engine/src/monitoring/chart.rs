//! A bar chart of recent values, as inline SVG. Its labels are HTML, so they keep their size on any screen.

use super::history::{SPAN, Step};

const HEIGHT: f64 = 100.0;

/// Draws a bar for each sampling interval that has a value.
pub(super) fn chart(
    title: &str,
    steps: impl Iterator<Item = Step>,
    value: fn(&Step) -> Option<f64>,
    text: fn(f64) -> String,
) -> String {
    let bars: Vec<(f64, Step)> =
        steps.filter_map(|step| Some((value(&step).filter(|value| *value > 0.0)?, step))).collect();
    let peak = bars.iter().map(|bar| bar.0).fold(0.0, f64::max);
    let width = SPAN.as_secs_f64();
    let bar = |(value, step): &(f64, Step)| {
        let end = width - step.ago.as_secs_f64();
        let length = step.length.as_secs_f64();
        let height = HEIGHT * value / peak;
        format!("M{end:.1} {HEIGHT}v-{height:.1}h-{length:.1}V{HEIGHT}z")
    };
    let path: String = bars.iter().map(bar).collect();
    let minutes = SPAN.as_secs() / 60;
    let peak = if bars.is_empty() { "none".into() } else { format!("peak {}", text(peak)) };
    format!(
        r#"<figure><figcaption><b>{title}</b><span>{peak}</span></figcaption>
<svg role="img" aria-label="{title} in the last {minutes} minutes: {peak}" viewBox="0 0 {width} {HEIGHT}"
 preserveAspectRatio="none"><path d="{path}"/></svg>
<div aria-hidden="true"><span>{minutes} min ago</span><span>now</span></div></figure>"#
    )
}
