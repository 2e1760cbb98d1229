//! `synod archive prune`.

use std::io::IsTerminal;
use std::time::{Duration, SystemTime};

use synod_archive::{Archive, PrunePlan};

use super::{mib, time_of, warn_if_behind};
use crate::error::ToolError;
use crate::terminal::{complain, say};

#[derive(clap::Args)]
pub(super) struct Args {
    /// The archive
    url: String,
    /// How far back from the newest point a restore stays possible, such as 90min, 12h, 30days or 6months
    #[arg(long, value_name = "AGE", value_parser = age)]
    older_than: Age,
    /// Only say what would be deleted
    #[arg(long)]
    dry_run: bool,
    /// Do not ask before most points are deleted
    #[arg(long)]
    yes: bool,
}

#[derive(Clone, Copy)]
struct Age {
    duration: Duration,
    /// The only unit is `m`, which means minutes.
    may_mean_months: bool,
}

fn age(text: &str) -> Result<Age, humantime::DurationError> {
    let may_mean_months = text.chars().filter(char::is_ascii_alphabetic).eq(['m']);
    Ok(Age { duration: humantime::parse_duration(text)?, may_mean_months })
}

pub(super) async fn run(args: &Args) -> Result<(), ToolError> {
    let (archive, mut refusal) = (Archive::open(&args.url)?, None);
    let contents = archive.list().await?;
    warn_if_behind(&contents);
    // Neither this host's clock nor the archiver's may make all points look old.
    let before =
        contents.behind_since.unwrap_or(contents.newest).min(SystemTime::now()).checked_sub(args.older_than.duration);
    let approves = |plan: &PrunePlan| {
        let PrunePlan { oldest, points: (gone, all), totals, .. } = *plan;
        let mut text = format!(
            "{gone} of {all} points, from {} until {}: {} objects, {}",
            time_of(contents.oldest),
            time_of(oldest),
            totals.objects,
            mib(totals.bytes)
        );
        if !plan.dropped.is_empty() {
            text += &format!("; and with them the dropped groups {:?}", plan.dropped);
        }
        if args.dry_run {
            say(format_args!("would delete {text}\n"));
        } else {
            complain(format_args!("to be deleted: {text}"));
            refusal = (2 * gone > all && !args.yes).then(|| confirm(args.older_than).err()).flatten();
        }
        !args.dry_run && refusal.is_none()
    };
    if let Some(deleted) = archive.prune_if(before.unwrap_or(SystemTime::UNIX_EPOCH), approves).await? {
        let oldest = time_of(archive.list().await?.oldest);
        say(format_args!(
            "deleted {} objects, {}; the oldest point is {oldest}\n",
            deleted.objects,
            mib(deleted.bytes)
        ));
        if args.url.starts_with("s3://") && deleted.objects > 0 {
            say("with versioning or Object Lock, only a lifecycle rule for noncurrent versions frees that space\n");
        }
    }
    refusal.map_or(Ok(()), |why| Err(ToolError::Failed(format!("nothing was deleted: {why}"))))
}

/// Asks a terminal. A script goes ahead, unless its unit is in doubt.
fn confirm(age: Age) -> Result<(), &'static str> {
    if !std::io::stdin().is_terminal() {
        return if age.may_mean_months {
            Err("`m` means minutes; write `min` or `months`, or add --yes")
        } else {
            Ok(())
        };
    }
    let unit = if age.may_mean_months { ", and `m` means minutes" } else { "" };
    complain(format_args!("that is most of the archive{unit}. To go on, type yes"));
    let typed = std::io::stdin().lines().next().and_then(Result::ok).unwrap_or_default();
    if matches!(typed.trim(), "y" | "yes") { Ok(()) } else { Err("the pruning was not confirmed") }
}
