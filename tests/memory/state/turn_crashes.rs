//! Timers whose node crashes while they run.

use futures::future::join_all;
use serde_json::json;

use super::fixture::{Fixture, HANGING, MILLISECOND, SECOND, THREE, TIMER};

fn runs(fixture: &Fixture) -> usize {
    fixture.handler.runs(TIMER).len()
}

/// Waits for up to five simulated minutes until the timer starts again, and then replaces its node.
async fn crash_during_next_turn(fixture: &Fixture) {
    let earlier = runs(fixture);

    for _ in 0..3000 {
        fixture.ring.advance(MILLISECOND * 100).await;

        if runs(fixture) > earlier {
            let owner = fixture.owner(HANGING);
            fixture.ring.crash(&owner).await;

            return fixture.start(&[&owner]).await;
        }
    }

    panic!("the timer does not start");
}

async fn restart_all(fixture: &Fixture) {
    join_all(THREE.map(async |name| fixture.ring.leave(name).await.unwrap())).await;
    join_all(THREE.map(async |name| fixture.start(&[name]).await)).await;
}

#[tokio::test(start_paused = true)]
async fn the_hold_of_a_timer_grows_with_each_crash_and_survives_a_restart_of_all_nodes() {
    let fixture = Fixture::with_data_dir(1);
    fixture.start(&THREE).await;
    fixture.run(HANGING, json!({"timer_ms": 1000})).await.unwrap();

    for _ in 0..3 {
        crash_during_next_turn(&fixture).await;
    }

    let runs_before_hold = runs(&fixture);
    restart_all(&fixture).await;
    fixture.ring.advance(SECOND * 65).await;

    assert_eq!(runs(&fixture), runs_before_hold);
    assert!(fixture.has_alert("it is held back, because its node failed 3 times"));
}

#[tokio::test(start_paused = true)]
async fn planned_restarts_hold_back_no_timer_that_keeps_failing() {
    let fixture = Fixture::with_data_dir(1);
    fixture.start(&THREE).await;
    fixture.handler.set_fails_timers(true);
    fixture.run("key", json!({"timer_ms": 1000})).await.unwrap();

    for _ in 0..3 {
        fixture.ring.advance(SECOND * 2).await;
        restart_all(&fixture).await;
    }

    fixture.ring.advance(SECOND * 15).await;

    let timer = &fixture.client().inspect("key").await.unwrap().waiting[0];
    assert!(timer.last_error.as_ref().unwrap().contains("the mail server is down"), "{timer:?}");
}
