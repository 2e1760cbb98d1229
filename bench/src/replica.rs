//! A replica process: a node whose state machines record the applied entries, and its in-process load generator.

mod pulse;

use std::io;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

use synod::config::OnEvent;
use synod::{Config, Event, Handle, Node, Options};

use self::pulse::Pulse;
use crate::account::Timing;
use crate::args::ChildArgs;
use crate::child::{log, requests, respond};
use crate::conditions::{Client, Machine};
use crate::disk_model::ModelledStore;
use crate::histogram::LatencyHistogram;
use crate::load::InsideLoad;
use crate::measure::unix_seconds;
use crate::messages::{Applied, GroupStatus, LoadPlan, PhaseTimes, Request, Response, Sample};
use crate::task_load::{Api, Ids, TaskLoad};
use crate::trace::{CallTimes, Sampled, Traces};
use crate::verify::Acknowledged;
use crate::watch::Observers;

/// How often the record of applied entries is saved to disk: after this many milliseconds, one for each group. The WAL
/// is trimmed only after a save, and a fast load would otherwise outgrow the segments that are kept for reuse.
const SAVE_EVERY_MS: (u64, u64) = (250, 1000);

/// Runs the node of a config file until the parent process is gone. Returns only when the node cannot start.
pub fn run(child: &ChildArgs) {
    log();
    match Replica::start(child) {
        Ok(mut replica) => {
            respond(&Response::Ready);
            for request in requests() {
                let response = replica.handle_request(request);
                respond(&response.unwrap_or_else(|error| Response::Failed { text: error.to_string() }));
            }
        }
        Err(text) => respond(&Response::Failed { text }),
    }
}

enum Load {
    Inside(InsideLoad),
    Tasks(TaskLoad),
}

impl Load {
    fn new(handle: &Handle, plan: LoadPlan) -> io::Result<Self> {
        let api = match plan.client {
            Client::Inside | Client::Process => return InsideLoad::new(handle, plan).map(Self::Inside),
            Client::Tasks => Api::Propose,
            Client::Bare => Api::Bare,
            Client::SubmitAtLeader | Client::Submit => Api::Submit,
            Client::OnceAtLeader => Api::SubmitOnce(Ids::PerTask),
            Client::KeyAtLeader => Api::SubmitOnce(Ids::PerCall),
            Client::AsyncSubmit => Api::AsyncSubmit,
            Client::AsyncOnce => Api::AsyncSubmitOnce(Ids::PerTask),
            Client::AsyncKey => Api::AsyncSubmitOnce(Ids::PerCall),
        };
        TaskLoad::new(handle, plan, api).map(Self::Tasks)
    }

    fn start(&mut self, timing: &Timing) -> io::Result<()> {
        match self {
            Self::Inside(load) => load.start(timing),
            Self::Tasks(load) => load.start(timing),
        }
    }

    fn sample(&self) -> Sample {
        match self {
            Self::Inside(load) => load.sample().into(),
            Self::Tasks(load) => load.sample().into(),
        }
    }

    fn close(&self) -> Sample {
        match self {
            Self::Inside(load) => load.close().into(),
            Self::Tasks(load) => load.close().into(),
        }
    }

    fn call_times(&self) -> Sampled<CallTimes> {
        match self {
            Self::Inside(load) => load.call_times(),
            Self::Tasks(load) => load.call_times(),
        }
    }

    fn outcomes(&self) -> Vec<(u64, Acknowledged)> {
        match self {
            Self::Inside(load) => load.outcomes(),
            Self::Tasks(load) => load.outcomes(),
        }
    }
}

struct Replica {
    // Dropping this field would stop the node.
    _node: Node,
    handle: Handle,
    groups: u64,
    shards: u64,
    observers: Observers,
    loads: Vec<Load>,
    /// Elections won before the measurement.
    elections: u64,
    takeovers: Receiver<(f64, u64)>,
    pulse: Pulse,
}

impl Replica {
    fn start(child: &ChildArgs) -> Result<Self, String> {
        let config = Config::read(&child.file).map_err(|error| error.to_string())?;
        let (groups, shards) = (config.groups, config.shards);
        let observers = Observers::new(&config.dir, shards);
        let machines = observers.machines().map_err(|error| error.to_string())?;
        let apply_threads = if child.machine == Machine::Threads { shards } else { 0 };
        let (own_id, (took_over, takeovers)) = (config.node, channel());
        let events: OnEvent = Arc::new(move |event| match event {
            Event::LeaderChanged { group, leader, .. } if *leader == Some(own_id) && *group <= groups => {
                let _ = took_over.send((unix_seconds(), *group));
            }
            _ => {}
        });
        let log_store = child.disk_model.map(|model| Arc::new(ModelledStore::new(model, &config)) as _);
        let options =
            Options { log_store, machines: Some(machines), events: Some(events), apply_threads, ..Options::default() };
        let node = Node::start(config, options).map_err(|error| error.to_string())?;
        let handle = node.handle();
        let (saver, saved) = (observers.clone(), handle.clone());
        std::thread::spawn(move || {
            loop {
                std::thread::sleep(Duration::from_millis(groups.clamp(SAVE_EVERY_MS.0, SAVE_EVERY_MS.1)));
                if let Err(error) = saver.save(&saved) {
                    tracing::error!(%error, "the observers cannot be saved: the log will not be trimmed");
                }
            }
        });
        Ok(Self {
            _node: node,
            handle,
            groups,
            shards: shards as u64,
            observers,
            loads: Vec::new(),
            elections: 0,
            takeovers,
            pulse: Pulse::start(),
        })
    }

    fn handle_request(&mut self, request: Request) -> io::Result<Response> {
        Ok(match request {
            Request::Load(plan) => {
                self.loads.push(Load::new(&self.handle, *plan)?);
                Response::Done
            }
            Request::Start(timing) => {
                for load in &mut self.loads {
                    load.start(&timing)?;
                }
                Response::Done
            }
            Request::Measure => {
                self.elections = self.elections_won();
                for shard in 0..self.shards {
                    let _ = self.handle.on_shard(shard, |local| local.reset_phases());
                }
                Response::Done
            }
            Request::Sample => self.sample(Load::sample),
            Request::Close => self.sample(Load::close),
            Request::Traces => Response::Traces(Traces {
                calls: self.loads.first().map(Load::call_times).unwrap_or_default(),
                applies: self.observers.apply_times(),
            }),
            Request::Outcomes => Response::Outcomes(self.loads.iter().flat_map(Load::outcomes).collect()),
            Request::Phases => Response::Phases(self.phases()),
            Request::Status => Response::Status(self.status()),
            Request::Evidence => Response::Evidence(self.evidence()),
        })
    }

    fn sample(&self, of_load: fn(&Load) -> Sample) -> Response {
        Response::Sample(Sample::of_loads(self.loads.iter().map(of_load)).into())
    }

    fn elections_won(&self) -> u64 {
        (0..self.shards).filter_map(|shard| self.handle.on_shard(shard, |local| local.elections()).ok()).sum()
    }

    fn phases(&self) -> PhaseTimes {
        let mut phases: Vec<(String, LatencyHistogram)> = Vec::new();
        for shard in 0..self.shards {
            let Ok(found) = self.handle.on_shard(shard, |local| local.phases().clone()) else { continue };
            for (at, (name, histogram)) in found.named().into_iter().enumerate() {
                if phases.len() == at {
                    phases.push((name.to_owned(), LatencyHistogram::new()));
                }
                phases[at].1.merge_hdr(histogram);
            }
        }
        let elections = self.elections_won().saturating_sub(self.elections);
        let takeovers = self.takeovers.try_iter().collect();
        PhaseTimes { phases, elections, takeovers, longest_pause: self.pulse.longest_gap() }
    }

    fn status(&self) -> Vec<GroupStatus> {
        let observed = self.observers.observed(&self.handle);
        let status = |group| {
            let info = self.handle.info(group)?;
            Some(GroupStatus {
                group,
                leads: 0 < info.epoch,
                slot: info.applied_slot,
                applied: info.next_index - 1,
                observed: observed.get(&group).copied().unwrap_or(0),
            })
        };
        (1..=self.groups).filter_map(status).collect()
    }

    fn evidence(&self) -> Vec<Applied> {
        let observers = self.observers.copy(&self.handle);
        let applied = |(group, observer)| {
            let info = self.handle.info(group)?;
            Some(Applied { group, observer, applied: info.next_index - 1, slot: info.applied_slot, chain: info.chain })
        };
        observers.into_iter().filter_map(applied).collect()
    }
}
