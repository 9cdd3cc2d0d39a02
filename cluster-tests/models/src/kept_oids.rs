//! The oid of a removed object is held back while a connection lives that began before the removal.
//!
//! * There is one oid. Each host, a node or a proxy, has at most one connection, which keeps all that it loads.
//! * A host reports the generation in which its connection began, or else the one that it has reached. A report may be
//!   late, since the master keeps the last one.
//! * The bound on held oids is left out: it gives the property up on purpose.

use stateright::{Model, Property};

use super::{ProtocolModel, TraceableModel};

const HOSTS: usize = 2;

/// The protocol rules that a search can switch off.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Rule {
    /// A host reports when its connection began. Without this, it reports which packs its client was told of.
    BeginningReported,
    /// A new master waits for the reports of all hosts.
    AllHostsAwaited,
    /// The next process of a proxy knows when an inherited connection began.
    ReloadKeepsBeginning,
    /// A master that does not know when the oid was removed assumes that the last pack did it.
    UnknownCountsAsRecent,
}

#[derive(Clone, Copy, Debug)]
pub struct Scope {
    pub packs: u8,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Step {
    Connect(usize),
    Disconnect(usize),
    /// The host reaches the master's generation.
    Flip(usize),
    /// The client syncs, and loads the object if it exists.
    Load(usize),
    Report(usize),
    Reload(usize),
    Pack {
        removes: bool,
    },
    Elect {
        knows_removals: bool,
    },
    Reuse,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
struct Connection {
    began_in: u8,
    told_of: u8,
    /// The number of the object that the client has under the oid.
    kept: Option<u8>,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
struct Host {
    generation: u8,
    connection: Option<Connection>,
    /// What the present master knows of this host.
    reported: Option<u8>,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub struct State {
    hosts: [Host; HOSTS],
    generation: u8,
    /// Counts the objects that have had the oid.
    object: u8,
    /// When the master believes that the object was removed. None: it exists.
    removed_in: Option<u8>,
}

pub type KeptOids = ProtocolModel<Scope, Rule>;

impl KeptOids {
    fn may_reuse(&self, state: &State) -> bool {
        let is_awaited = self.on(Rule::AllHostsAwaited);
        state.removed_in.is_some_and(|removed_in| {
            state.hosts.iter().all(|host| host.reported.map_or(!is_awaited, |at| at >= removed_in))
        })
    }

    fn report(&self, host: &Host) -> u8 {
        match host.connection {
            Some(connection) if self.on(Rule::BeginningReported) => connection.began_in,
            Some(connection) => connection.told_of,
            None => host.generation,
        }
    }
}

impl Model for KeptOids {
    type State = State;
    type Action = Step;

    fn init_states(&self) -> Vec<State> {
        vec![State::default()]
    }

    fn actions(&self, state: &State, steps: &mut Vec<Step>) {
        use Step::{Connect, Disconnect, Flip, Load, Reload, Report};
        for host in 0..HOSTS {
            steps.extend([Connect, Disconnect, Flip, Load, Report, Reload].map(|step| step(host)));
        }
        if state.generation < self.scope.packs {
            steps.extend([true, false].map(|removes| Step::Pack { removes }));
        }
        steps.extend([true, false].map(|knows_removals| Step::Elect { knows_removals }));
        if self.may_reuse(state) {
            steps.push(Step::Reuse);
        }
    }

    fn next_state(&self, before: &State, step: Step) -> Option<State> {
        let mut state = before.clone();
        match step {
            Step::Connect(host) => {
                let Host { generation, connection, .. } = &mut state.hosts[host];
                let new = Connection { began_in: *generation, told_of: *generation, kept: None };
                connection.get_or_insert(new);
            }
            Step::Disconnect(host) => state.hosts[host].connection = None,
            Step::Flip(host) => state.hosts[host].generation = before.generation,
            Step::Load(host) if before.hosts[host].generation < before.generation => return None,
            Step::Load(host) => {
                let connection = state.hosts[host].connection.as_mut()?;
                connection.told_of = before.generation;
                connection.kept =
                    connection.kept.or(before.removed_in.is_none().then_some(before.object));
            }
            Step::Report(host) => {
                state.hosts[host].reported = Some(self.report(&before.hosts[host]))
            }
            Step::Reload(_) if self.on(Rule::ReloadKeepsBeginning) => return None,
            Step::Reload(host) => {
                state.hosts[host].connection.as_mut()?.began_in = before.hosts[host].generation
            }
            Step::Pack { removes } => {
                state.generation += 1;
                state.removed_in = before.removed_in.or(removes.then_some(state.generation));
                state.hosts.iter_mut().for_each(|host| host.reported = None);
            }
            Step::Elect { knows_removals } => {
                if !knows_removals && let Some(removed_in) = &mut state.removed_in {
                    let is_careful = self.on(Rule::UnknownCountsAsRecent);
                    *removed_in = if is_careful { before.generation } else { 0 };
                }
                state.hosts.iter_mut().for_each(|host| host.reported = None);
            }
            Step::Reuse => (state.object, state.removed_in) = (before.object + 1, None),
        }
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always("KeptObjectStays", |_, state: &State| {
                let mut kept = state.hosts.iter().filter_map(|host| host.connection?.kept);
                kept.all(|object| object == state.object)
            }),
            Property::sometimes("the oid is reused beside a connection", |_, state: &State| {
                state.object > 0 && state.hosts.iter().all(|host| host.connection.is_some())
            }),
        ]
    }
}

impl TraceableModel for KeptOids {
    fn trace(&self, state: &State, step: Option<&Step>) -> String {
        format!("{state:?} {step:?}")
    }
}
