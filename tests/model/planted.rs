//! Shows that the checks notice faults, by planting them in a correct history.

use crate::checks::check;
use crate::database::Engine;
use crate::history::{Event, History, Operation};
use crate::request::{Command, Failure, Value};
use crate::run::run;
use crate::scenario::{Feature, Scenario};

/// The last successful operation with this command that found or stored an entry.
fn last(history: &mut History, command: Command) -> &mut Operation {
    let is_match = |operation: &&mut Operation| {
        operation.request().is_some_and(|request| request.command == command)
            && operation.outcome.as_ref().is_ok_and(|response| response.version.is_some())
    };

    history.operations.iter_mut().rfind(is_match).unwrap()
}

#[test]
fn each_planted_fault_is_reported_under_its_name() {
    let without = Feature::all_but(Feature::Watchers);
    let mut scenarios = (1..).map(|seed| Scenario::draw(seed, &without));
    let scenario = scenarios.find(|scenario| scenario.has(Feature::Watchers)).unwrap();
    let correct = run(&scenario, Engine::Sqlite);
    let kinds = |plant: &dyn Fn(&mut History)| {
        let mut history = correct.clone();
        plant(&mut history);
        check(&scenario, &history).into_iter().map(|violation| violation.kind).collect::<Vec<_>>()
    };
    assert_eq!(kinds(&|_| {}), [""; 0]);

    let wrong_value = kinds(&|history| {
        last(history, Command::Get).outcome.as_mut().unwrap().value = Some(Value::number(-1));
    });
    assert_eq!(wrong_value, ["not-linearizable"]);
    let timeout = kinds(&|history| last(history, Command::Get).outcome = Err(Failure::new("unknown", "planted")));
    assert_eq!(timeout, ["failed-without-fault"]);
    let lost_event = kinds(&|history| {
        let written = last(history, Command::Set).outcome.as_ref().unwrap().version;
        history.watchers[0]
            .retain(|(_, event)| !matches!(event, Event::Changed { version, .. } if Some(*version) == written));
    });
    assert!(lost_event.contains(&"event-lost"), "{lost_event:?}");
    let repeated_events = kinds(&|history| history.watchers[0].extend_from_within(..));
    assert!(repeated_events.contains(&"event-out-of-order"), "{repeated_events:?}");
}
