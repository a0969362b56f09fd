//! Withdraws a node and lets it rejoin. The checkers treat its data as lost, as after a crash.

use std::sync::Arc;
use std::time::Duration;

use super::World;

pub(super) fn start(world: &Arc<World>, who: usize, lasts: Duration) {
    let Some(id) = world.pick(who, |member| !member.paused && !member.wedged) else { return };

    let found = world.with(id, |member| (member.ring.clone(), member.service.of.clone(), member.gone.clone()));
    let Some((ring, process, gone)) = found else { return };

    if world.witness.ask(|judge| judge.leases.is_withdrawn(&process)) {
        return;
    }

    let world = Arc::clone(world);
    tokio::spawn(gone.run_until_cancelled_owned(async move {
        let record = |is_withdrawn| {
            world.note(Some(id), || format!("withdrawn: {is_withdrawn}"));
            world.witness.judge(|judge, at| {
                judge.leases.set_withdrawn(&process, is_withdrawn, at);
                judge.copies.iter_mut().for_each(|copies| copies.withdrawn(&process));
                Ok(())
            });
        };

        record(true);
        ring.withdraw("simulated").await;
        tokio::time::sleep(lasts.min(world.scenario.heals_at.saturating_sub(world.ring.elapsed()))).await;
        record(false);
        ring.rejoin();
    }));
}
