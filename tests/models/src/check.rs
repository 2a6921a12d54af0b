//! The two ways in which the tests run the model checker.

use std::fmt::Debug;
use std::hash::Hash;

use stateright::{Checker as _, Expectation, HasDiscoveries, Model};

/// Visits all states of a model. Panics if one of them breaks a promise, or if none of them shows one of the `examples`, which
/// are names of the model's properties. The examples guard against a model in which too little can happen.
pub fn assert_promises_hold<M>(model: M, examples: &[&'static str])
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
    for promise in properties
        .iter()
        .filter(|property| property.expectation == Expectation::Always)
    {
        if let Some(path) = checker.discovery(promise.name) {
            panic!(
                "{name} breaks \"{}\": {:#?}",
                promise.name,
                lines(path.into_actions())
            );
        }
    }
    for example in examples {
        assert!(
            checker.discovery(example).is_some(),
            "{name} never shows \"{example}\""
        );
    }
}

/// Panics unless some state of a model breaks the named promise.
pub fn assert_promise_breaks<M>(model: M, promise: &'static str)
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
        .finish_when(HasDiscoveries::AnyOf([promise].into()));
    let Some(path) = checker.spawn_bfs().join().discovery(promise) else {
        panic!("{name} does not break \"{promise}\"");
    };
    println!(
        "{name} breaks \"{promise}\": {:#?}",
        lines(path.into_actions())
    );
}

fn lines(actions: Vec<impl Debug>) -> Vec<String> {
    actions
        .into_iter()
        .map(|action| format!("{action:?}"))
        .collect()
}
