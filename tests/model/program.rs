//! The random programs that callers run.

use std::collections::BTreeMap;
use std::time::Duration;

use nats_ring::cache::Version;
use nats_ring::types::Consistency;
use serde_json::json;

use crate::front::Front;
use crate::request::{COMMANDS, Command, Invalidation, Outcome, Precondition, Request, Value};
use crate::scenario::{Dice, Feature, Mode, SLIDING_TTL_MS};
use crate::world::World;

/// Few keys, so that callers collide. Keys that end in 0 hold numbers, and `item:` keys have a table.
const KEYS: [&str; 4] = ["item:0", "item:1", "mem:0", "mem:1"];
const TAGS: [&str; 2] = ["blue", "red"];
const STEPS: u64 = 24;

pub(crate) struct Caller<'a> {
    world: &'a World,
    id: u64,
    dice: Dice,
    /// The last version that this caller saw of each key.
    versions: BTreeMap<String, Version>,
    values_drawn: i64,
}

impl<'a> Caller<'a> {
    pub(crate) fn new(world: &'a World, id: u64) -> Self {
        Self { world, id, dice: Dice::new(world.scenario.seed, 16 + id), versions: BTreeMap::new(), values_drawn: 0 }
    }

    /// Whether the seed has the feature, and this step uses it.
    fn uses(&self, feature: Feature, percent: u64) -> bool {
        self.world.scenario.has(feature) && self.dice.chance(percent)
    }

    async fn pause(&self, ms: u64) {
        self.world.ring.advance(Duration::from_millis(ms)).await;
    }

    /// Runs random commands in bursts. The bursts of all callers begin together, at multiples of `period_ms`.
    pub(crate) async fn run_commands(mut self, period_ms: u64) {
        for _ in 0..STEPS {
            if self.dice.chance(25) {
                self.pause(period_ms - self.world.now().ms % period_ms).await;
            }

            let key = self.dice.pick(&KEYS);

            // A crash would leave too many unknown outcomes to search through.
            if self.uses(Feature::LargeBatches, 2) && !self.world.scenario.has(Feature::Crashes) {
                self.send_batch(&["mem:0"], 100 + self.dice.below(200)).await;
            } else if self.uses(Feature::Batches, 15) {
                self.send_batch(&[key, self.dice.pick(&KEYS)], 2 + self.dice.below(5)).await;
            } else if self.uses(Feature::Tags, 6) {
                let tag = Invalidation::Tag(self.dice.pick(&TAGS));

                // Only expiry may end a session.
                let all =
                    if self.uses(Feature::Sliding, 100) { Invalidation::Prefix("mem:") } else { Invalidation::All };
                let invalidation = self.dice.pick(&[tag.clone(), tag, Invalidation::Prefix("item:"), all]);
                let front = self.dice.pick(&[Front::Library, Front::Rest]);

                self.world.invalidate(self.id, self.dice.below(60), front, invalidation).await;
            } else if self.uses(Feature::ReplicaReads, 8) {
                self.send_through(Front::Replica, vec![Request::new(Command::Get, key)]).await;
            } else if self.uses(Feature::NearCache, 12) {
                self.send_through(Front::NearCache, vec![Request::new(Command::Get, key)]).await;
            } else {
                self.send_command(key).await;
            }
        }
    }

    /// Uses one session three times a second, always in the same way, for longer than its sliding TTL.
    pub(crate) async fn run_session(mut self) {
        let key = format!("session:{}", self.id);
        let creation = self.dice.pick(&[Command::Set, Command::GetOrSet, Command::Merge]);
        let _ = self.send(Request::storing(creation, &key, json!({ "user": 7 }))).await;
        let fronts = [(Feature::ReplicaReads, Front::Replica), (Feature::NearCache, Front::NearCache)];
        let stale_front = fronts.into_iter().find(|(feature, _)| self.uses(*feature, 60)).map(|(_, front)| front);
        let node = self.dice.below(60);
        let modifies = self.dice.chance(50);

        for visit in 0..SLIDING_TTL_MS * 3 / 2 / 333 {
            self.pause(333).await;
            let read = Request::new(Command::Get, &key);
            match stale_front {
                Some(front) => drop(self.world.send(self.id, node, front, vec![read]).await),
                None if modifies => {
                    drop(self.send(Request::storing(Command::Merge, &key, json!({ "n": visit }))).await)
                }
                None => drop(self.send(read).await),
            }
        }
    }

    /// Keeps trying to take a lock that is never released.
    pub(crate) async fn run_lock(mut self, duration_ms: u64) {
        let until_ms = self.world.now().ms + duration_ms;
        while self.world.now().ms < until_ms {
            let key = format!("mem:lock{}", self.dice.below(3));
            let request = Request::storing(Command::Set, &key, json!(self.unique_number()));
            let _ = self.send(Request { condition: Some(Precondition::Absent), ttl_ms: Some(60_000), ..request }).await;

            self.pause(1).await;
        }
    }

    /// Writes parent rows, each followed by a child row that refers to it.
    pub(crate) async fn run_families(mut self) {
        for id in 0..6 {
            self.pause(self.dice.below(100)).await;

            if self.send(Request::storing(Command::Set, &format!("parent:{id}"), json!(1))).await.is_ok() {
                let _ = self.send(Request::storing(Command::Set, &format!("child:{id}"), json!(id))).await;
            }
        }
    }

    async fn send_command(&mut self, key: &str) {
        let has_permits = self.world.scenario.has(Feature::Permits) && self.world.scenario.mode_of(key) == Mode::None;
        let is_allowed = |command| command != Command::GiveUp && (has_permits || command != Command::GetOrLoad);
        let request = self.draw_request(self.draw_command(key, is_allowed), key);
        let Some(permit) = self.send(request).await.ok().and_then(|response| response.permit) else { return };

        self.pause(self.dice.below(20)).await;
        let request = self.draw_request(self.dice.pick(&[Command::Set, Command::GiveUp]), key);

        // A rejected request would leave the permit with nobody.
        let value = request.value.as_ref().map(|_| Value::number(self.unique_number()));
        let _ = self.send(Request { condition: Some(Precondition::Permit(permit)), value, ..request }).await;
    }

    async fn send_batch(&mut self, keys: &[&str], count: u64) {
        let front = self.dice.pick(&[Front::LibraryBatch, Front::HttpBatch, Front::NatsBatch]);
        let library_command = self.dice.pick(&[Command::Set, Command::Set, Command::Get, Command::Delete]);
        let mut requests = Vec::new();

        while (requests.len() as u64) < count {
            let key = self.dice.pick(keys);
            let command = match front {
                Front::LibraryBatch => library_command,
                _ => self.draw_command(key, Command::is_batchable),
            };

            requests.extend(Some(self.draw_request(command, key)).filter(|request| self.can_send(front, request)));
        }

        self.send_through(front, requests).await;
    }

    fn can_send(&self, front: Front, request: &Request) -> bool {
        let needs_encoding = front.is_json() && matches!(request.value, Some(Value::Binary(_)));
        let scenario = &self.world.scenario;
        let is_head_of_row =
            (front, request.command) == (Front::Rest, Command::Exists) && scenario.mode_of(&request.key) != Mode::None;

        front.supports(request)
            && (!needs_encoding || scenario.has(Feature::Fields))
            && (!is_head_of_row || scenario.has(Feature::HeadOfRows))
    }

    async fn send(&mut self, request: Request) -> Outcome {
        let fronts: Vec<_> = Front::SINGLE.into_iter().filter(|front| self.can_send(*front, &request)).collect();
        self.send_through(self.dice.pick(&fronts), vec![request]).await.remove(0)
    }

    async fn send_through(&mut self, front: Front, mut requests: Vec<Request>) -> Vec<Outcome> {
        // Without a crash or a read from a replica, nothing shows that a write has not been replicated yet.
        let scenario = &self.world.scenario;
        let needs_quorum = scenario.has(Feature::Crashes) || scenario.has(Feature::ReplicaReads);
        for request in &mut requests {
            if !needs_quorum && self.uses(Feature::Eventual, 85) {
                request.consistency = Consistency::Eventual;
            }

            request.may_be_rejected |= front.is_json() && matches!(request.value, Some(Value::Binary(_)));
        }

        let keys: Vec<_> = requests.iter().map(|request| request.key.clone()).collect();

        // A near cache serves a key only if the same node has read it before.
        let node = if front == Front::NearCache { 0 } else { self.dice.below(60) };
        let outcomes = self.world.send(self.id, node, front, requests).await;
        if !front.is_eventual() {
            for (key, outcome) in keys.into_iter().zip(&outcomes) {
                self.versions.extend(outcome.as_ref().ok().and_then(|response| Some((key, response.version?))));
            }
        }

        outcomes
    }

    fn draw_command(&self, key: &str, is_allowed: impl Fn(Command) -> bool) -> Command {
        let common = [Command::Get, Command::Set, if key.ends_with('0') { Command::Incr } else { Command::Get }];
        loop {
            let command = if self.dice.chance(40) { self.dice.pick(&common) } else { self.dice.pick(&COMMANDS).0 };
            let needs_ttl = matches!(command, Command::Touch | Command::GetAndTouch);
            let fits = !(key.ends_with('0') && matches!(command, Command::Append | Command::Merge));

            if is_allowed(command) && fits && (!needs_ttl || self.world.scenario.has(Feature::Ttl)) {
                return command;
            }
        }
    }

    /// No two values are equal, so a read shows which write it saw.
    fn unique_number(&mut self) -> i64 {
        self.values_drawn += 1;
        (self.values_drawn * 10 + self.id as i64) * 100
    }

    fn draw_value(&mut self, command: Command, key: &str) -> Value {
        let number = self.unique_number();
        let mode = self.world.scenario.mode_of(key);
        let text = json!(format!("\"{number}\u{e9}"));
        let list = json!([number]);

        Value::Json(match command {
            Command::Append => self.dice.pick(&[text, list]),
            Command::Merge => json!({ self.dice.pick(&["a", "b"]): number, self.dice.pick(&["c", "a"]): null }),
            _ if mode.writes() && self.uses(Feature::Check, 30) => json!(-number),
            _ if key.ends_with('0') => json!(number),
            _ if mode == Mode::None && self.dice.chance(20) => {
                return Value::Binary([&b"\x89\0\xff"[..], &number.to_le_bytes()].concat().into());
            }
            _ => self.dice.pick(&[text, list, json!({ "c": number })]),
        })
    }

    fn draw_request(&mut self, command: Command, key: &str) -> Request {
        use Command::{Append, Evict, GetAndTouch, GetOrLoad, GetOrSet, Incr, Merge, Persist, Touch};

        let mut request = Request::new(command, key);
        let mode = self.world.scenario.mode_of(key);
        let ttl_ms = Some(self.dice.pick(&[250, 1000, 2500, 60_000]));
        let stores = command.takes_value() || command == Incr;

        if matches!(command, Touch | GetAndTouch) || (stores && self.uses(Feature::Ttl, 30)) {
            request.ttl_ms = ttl_ms;
        } else if command == Incr && self.uses(Feature::Ttl, 30) {
            request.new_ttl_ms = ttl_ms;
        }

        if command.takes_value() {
            request.value = Some(self.draw_value(command, key));
            let modifies = matches!(command, Append | Merge);
            if self.uses(Feature::Tags, 50) && (!modifies || self.uses(Feature::Fields, 100)) {
                request.tags =
                    self.dice.pick(&[&TAGS[..1], &TAGS[1..], &TAGS]).iter().map(ToString::to_string).collect();
                request.may_be_rejected = modifies;
            }
        }

        match command {
            Incr if self.uses(Feature::Fields, 10) => {
                request.value = Some(Value::number(7));
                request.may_be_rejected = true;
            }
            Incr if mode.writes() && self.uses(Feature::Check, 60) => request.by = Some(self.dice.pick(&[-1, -2])),
            Incr => request.by = self.dice.pick(&[None, Some(2), Some(5)]),
            GetOrLoad if self.uses(Feature::Fields, 50) => request.max_age_seconds = Some(self.dice.pick(&[300, 3600])),
            GetOrLoad => request.ttl_ms = Some(1000),
            _ => {}
        }

        let takes_condition = (command.takes_value() && command != GetOrSet)
            || matches!(command, Touch | Persist)
            || (command.removes() && (command != Evict || mode == Mode::None));

        if takes_condition && self.dice.chance(35) {
            request.condition = match self.versions.get(key) {
                _ if command.takes_value() && self.dice.chance(40) => Some(Precondition::Absent),
                version => version.copied().map(Precondition::Version),
            };
        }

        request
    }
}
