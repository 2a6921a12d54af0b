//! Helpers for writing models and running the model checker.

use std::fmt::Debug;
use std::hash::Hash;

use stateright::{Checker as _, Expectation, HasDiscoveries, Model};

/// Explores all states of a model. Panics if any state violates an invariant, or if one of the
/// `sometimes` properties named in `examples` is never reached. The examples guard against a model
/// that passes only because too little can happen in it.
pub fn assert_invariants_hold<M>(model: M, examples: &[&'static str])
where
    M: Model<
            State: Clone + Debug + Hash + PartialEq + Send + Sync,
            Action: Clone + Debug + PartialEq,
        > + Debug
        + Send
        + Sync
        + 'static,
{
    let name = format!("{model:?}");
    let properties = model.properties();
    let checker = model.checker().finish_when(HasDiscoveries::AnyFailures);
    let checker = checker.spawn_bfs().join();
    println!("{name}: {} states", checker.unique_state_count());
    for invariant in properties
        .iter()
        .filter(|property| property.expectation == Expectation::Always)
    {
        if let Some(path) = checker.discovery(invariant.name) {
            panic!(
                "{name} violates \"{}\": {:#?}",
                invariant.name,
                lines(path.into_actions())
            );
        }
    }
    for example in examples {
        assert!(
            checker.discovery(example).is_some(),
            "{name} never reaches \"{example}\""
        );
    }
}

/// Panics unless some reachable state violates the named invariant.
pub fn assert_invariant_fails<M>(model: M, invariant: &'static str)
where
    M: Model<
            State: Clone + Debug + Hash + PartialEq + Send + Sync,
            Action: Clone + Debug + PartialEq,
        > + Debug
        + Send
        + Sync
        + 'static,
{
    let name = format!("{model:?}");
    let checker = model
        .checker()
        .finish_when(HasDiscoveries::AnyOf([invariant].into()));
    let Some(path) = checker.spawn_bfs().join().discovery(invariant) else {
        panic!("{name} does not violate \"{invariant}\"");
    };
    println!(
        "{name} violates \"{invariant}\": {:#?}",
        lines(path.into_actions())
    );
}

/// Guards a transition: `require(condition)?` disables the action unless `condition` holds.
pub fn require(condition: bool) -> Option<()> {
    condition.then_some(())
}

fn lines(actions: Vec<impl Debug>) -> Vec<String> {
    actions
        .into_iter()
        .map(|action| format!("{action:?}"))
        .collect()
}
