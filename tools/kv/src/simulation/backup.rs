//! Backups during cross-group transfers: the balances in each backup must add up.

use synod::Consistency;

use super::{Flaw, GROUPS, World, hear, sleep};
use crate::machine::Machine;
use crate::machine::dump::{Dump, Piece, Summary, cut};
use crate::resp::number;

impl World {
    async fn dump_all(&self) -> Option<(Vec<Summary>, Vec<Dump>)> {
        let ask = |group| self.look(self.any_replica(group), group, Consistency::Linearizable, Machine::dump);
        let mut dumps = Vec::new();
        if self.flaw == Flaw::UncheckedCut {
            for group in 1..=GROUPS {
                dumps.push(hear(ask(group)).await?);
                sleep(self.below(50)).await;
            }
        } else {
            for asked in (1..=GROUPS).map(ask).collect::<Vec<_>>() {
                dumps.push(hear(asked).await?);
            }
        }
        Some(dumps.into_iter().unzip())
    }

    pub(super) async fn back_up(&self) {
        let mut earlier = Vec::new();
        loop {
            let Some((later, dumps)) = self.dump_all().await else { continue };
            let undone = cut(if self.flaw == Flaw::UncheckedCut { &later } else { &earlier }, &later);
            earlier = later;
            let Some(undone) = undone else { continue };
            let mut sum = 0;
            for (mut dump, undo) in dumps.into_iter().zip(undone) {
                dump.undo(if self.flaw == Flaw::NothingUndone { &[] } else { &undo });
                let chunk = dump.next_chunk();
                let accounts = Piece::all_in(&chunk).unwrap().into_iter().filter(|piece| piece.key == b"account");
                sum += accounts.map(|piece| number::integer(piece.args[0]).unwrap()).sum::<i64>();
            }
            self.check("backup", sum == 0);
            sleep(self.below(50)).await;
        }
    }
}
