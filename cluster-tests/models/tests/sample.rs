//! A quick sample of the models, in small scopes: with all rules every property holds, and without a rule there is a
//! counterexample. The targets `models` and `membership_models` have all models and all rules.

use packmaster_models::data_voters::{self, DataVoters};
use packmaster_models::election::{self, Election};
use packmaster_models::switch::{self, Switch};
use packmaster_models::{fall, hold};

#[test]
fn two_elections_keep_an_acknowledged_commit() {
    use election::{CoveragePoint, Rule, Scope};
    let model = || Election::new(Scope { epochs: 2, writes: 1, crashes: 1, ..Scope::NONE });
    hold("election", model()).reached(&[CoveragePoint::MasterFenced, CoveragePoint::TailCut]);
    fall("election", model().without(Rule::AckAfterSync), "AckedIsDurable");
    fall("election", model().without(Rule::FenceMajority), "LeaderCompleteness");
}

#[test]
fn one_pack_loses_nothing() {
    use switch::{CoveragePoint, Rule, Scope};
    let model =
        || Switch::new(Scope { epochs: 2, writes: 1, crashes: 0, packs: 1, broken_disks: 0 });
    hold("switch", model()).reached(&[CoveragePoint::Switched]);
    fall("switch", model().without(Rule::DeadRefused), "GenerationEquivalent");
}

#[test]
fn one_change_of_the_voters_loses_nothing() {
    use data_voters::{Rule, Scope};
    let model = || DataVoters::new(Scope { nodes: 3, changes: 1, ..Scope::NONE });
    hold("voters", model());
    fall("voters", model().without(Rule::ReadQuorum), "LeaderCompleteness");
}
