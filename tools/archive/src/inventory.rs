//! Checks that the store has the entries of a plan, and measures them, without reading them.

use std::collections::BTreeMap;

use futures_util::TryStreamExt;
use synod::GroupId;

use crate::chunks::{Wanted, point_before};
use crate::error::{Detail, Result};
use crate::format::{Change, DATA, Name, Record};
use crate::plan::Plan;

/// The size of a group's entries.
#[derive(Clone, Copy, Default)]
pub(crate) struct Size {
    pub(crate) plain_bytes: u64,
    pub(crate) compressed_bytes: u64,
}

/// Fails if an object is missing or cut, and then names the last point that does not need it.
pub(crate) async fn take(plan: &Plan) -> Result<BTreeMap<GroupId, Size>> {
    let history = &plan.history;
    let bucket = &plan.history.bucket;
    let mut wanted: Wanted =
        plan.groups.iter().map(|(id, of)| (*id, (of.uid, of.kept_index()..of.entries.end))).collect();
    wanted.retain(|_, (_, indexes)| !indexes.is_empty());
    let mut previous = point_before(history, plan.point, &wanted).await?;
    let first = previous.map_or(0, |point| point.sequence + 1);
    let mut manifests = history.manifests(plan.point.archive, first..=plan.point.sequence).await?;
    let objects = bucket.list(DATA, None).await?;
    let mut sizes = BTreeMap::<GroupId, Size>::new();
    while !wanted.is_empty()
        && let Some(manifest) = manifests.try_next().await?
    {
        for Record { group, uid, change } in manifest.records {
            let Change::Entries { indexes, piece } = change else { continue };
            let Some((_, rest)) =
                wanted.get_mut(&group).filter(|(of, rest)| *of == uid && indexes.contains(&rest.start))
            else {
                continue;
            };
            let name = Name::Data(piece.object);
            let stored_bytes = objects.get(&name);
            if stored_bytes.is_none_or(|bytes| *bytes < piece.range().end) {
                let error = bucket.damaged(name, if stored_bytes.is_some() { "is cut" } else { "is missing" });
                return Err(match previous.filter(|point| point.sequence >= history.summaries[0].max(1)) {
                    Some(point) => error
                        .with_remedy(format_args!("the last such point is --time {}", point.time))
                        .with(Detail::EarlierPoint(point.time.into())),
                    None => error,
                });
            }
            let size = sizes.entry(group).or_default();
            size.plain_bytes += u64::from(piece.plain_bytes);
            size.compressed_bytes += u64::from(piece.stored_bytes);
            rest.start = indexes.end;
            if rest.is_empty() {
                wanted.remove(&group);
            }
        }
        previous = Some(manifest.position);
    }
    Ok(sizes)
}
