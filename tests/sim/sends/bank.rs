//! Accounts that pay each other, and the invariants of their states.
//!
//! Every account numbers its sends to each other one. The states alone therefore show a lost, repeated or misplaced
//! send, even after a power failure has lost acknowledged calls.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use nats_ring::state::{StateHandler, Stateful, Turn};
use nats_ring::testing::TestRing;
use nats_ring::types::Factor;
use nats_ring::{Bytes, Request, Ring, ServiceError, async_trait, json};
use serde::{Deserialize, Serialize};

use crate::workers::faults::Fault;
use crate::workers::{Storage, Verdict, Workload, ensure};

pub(super) const ACCOUNTS: [&str; 6] = ["north", "east", "south", "west", "up", "down"];
pub(super) const EXACTLY_ONCE: &str = "each send takes effect once, and in order";
/// With the smallest quota, a key is full when about 70 sends wait for it.
const MEMORY_PER_QUOTA: u64 = 32;

#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Account {
    balance: i64,
    /// By the other account.
    sent: BTreeMap<String, usize>,
    received: BTreeMap<String, usize>,
    misplaced: usize,
    /// The payment of each named timer.
    scheduled: BTreeMap<String, Payment>,
}

impl Account {
    /// Returns the number of the next send to this account.
    pub(super) fn count_send(&mut self, to: &str) -> usize {
        let number = self.sent.entry(to.to_owned()).or_default();
        *number += 1;

        *number
    }

    pub(super) fn count_receipt(&mut self, from: &str, number: usize) {
        let received = self.received.entry(from.to_owned()).or_default();
        *received += 1;

        self.misplaced += usize::from(*received != number);
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Payment {
    pub(super) to: String,
    pub(super) amount: i64,
    /// How often it is sent back and forth.
    pub(super) refunds: usize,
    /// How many sends each refund takes.
    pub(super) fan_out: usize,
    pub(super) work_ms: u64,
    /// Lets a timer make the payment. It replaces another that is scheduled for the same account.
    pub(super) delay_ms: Option<u64>,
}

#[derive(Clone)]
pub(super) struct Bank {
    pub(super) quota_bytes: u64,
    /// Otherwise all partitions share their logs, and a power failure takes them back to the same moment.
    pub(super) has_one_replica: bool,
    /// The account whose credits fail at present.
    pub(super) failing: Arc<Mutex<Option<&'static str>>>,
}

fn pay(turn: &mut Turn<Account>, payment: &Payment) {
    let account = turn.state_or_default();
    account.balance -= payment.amount;

    let body = json(&(account.count_send(&payment.to), payment)).unwrap();
    turn.send(&payment.to, "credit", body);
}

fn pay_or_schedule(turn: &mut Turn<Account>, payment: Payment) {
    let Some(delay_ms) = payment.delay_ms else { return pay(turn, &payment) };

    turn.set_named_timer(&payment.to, Duration::from_millis(delay_ms));
    turn.state_or_default().scheduled.insert(payment.to.clone(), payment);
}

impl Bank {
    async fn credit(&self, turn: &mut Turn<Account>, number: usize, payment: Payment) -> Result<(), ServiceError> {
        let sender = turn.sender().unwrap().to_owned();
        let account = turn.state_or_default();
        account.balance += payment.amount;
        account.count_receipt(&sender, number);

        tokio::time::sleep(Duration::from_millis(payment.work_ms)).await;

        if let Some(refunds) = payment.refunds.checked_sub(1) {
            let refund = Payment { to: sender, refunds, ..payment };
            (0..refund.fan_out).for_each(|_| pay(turn, &refund));
        }

        match *self.failing.lock().unwrap() == Some(turn.key()) {
            true => Err(ServiceError::bad_request("on purpose")),
            false => Ok(()),
        }
    }
}

#[async_trait]
impl StateHandler for Bank {
    type State = Account;

    async fn call(&self, turn: &mut Turn<Account>, request: Request) -> Result<Bytes, ServiceError> {
        if request.operation == "credit" {
            let (number, payment) = request.json()?;
            self.credit(turn, number, payment).await?;
        } else {
            request.json::<Vec<Payment>>()?.into_iter().for_each(|payment| pay_or_schedule(turn, payment));
        }

        Ok(Bytes::new())
    }

    async fn timer(&self, turn: &mut Turn<Account>) -> Result<(), ServiceError> {
        let name = turn.timer_name().unwrap().to_owned();
        let payment = turn.state_or_default().scheduled.remove(&name);

        pay(turn, &payment.ok_or_else(|| ServiceError::internal("the timer has fired twice"))?);
        Ok(())
    }
}

impl Workload for Bank {
    async fn start_node(&self, ring: &TestRing, name: &str, storage: Storage) -> Ring {
        let service = Stateful::new(self.clone()).operations(["pay"]).internal(["credit"]).quota(self.quota_bytes);
        let service = service.memory(self.quota_bytes * MEMORY_PER_QUOTA);

        service.sync(storage == Storage::SyncedLog).start_in(ring, name).await.unwrap()
    }

    fn replicas(&self) -> Option<Factor> {
        self.has_one_replica.then(|| Factor::new(1).unwrap())
    }

    fn record_fault(&self, _: Fault, description: String) {
        tracing::info!("{description}");
    }
}

/// The states of all accounts, in a ring or an export.
#[derive(Debug)]
pub(super) struct Ledger(BTreeMap<&'static str, Account>);

impl Ledger {
    pub(super) fn of<'a>(keys: &[&'static str], states: impl Iterator<Item = (&'a str, &'a str)>) -> Self {
        let states = BTreeMap::from_iter(states);
        let account = |key| states.get(key).map(|json| serde_json::from_str(json).unwrap()).unwrap_or_default();

        Self(keys.iter().map(|key| (*key, account(key))).collect())
    }

    pub(super) fn sends(&self) -> usize {
        self.0.values().flat_map(|account| account.sent.values()).sum()
    }

    /// `in_transit` has the sender and target of each send that has not taken effect.
    pub(super) fn check_sends(&self, invariant: &str, in_transit: &[(&str, &str)]) -> Verdict {
        for (from, to) in self.0.keys().flat_map(|from| self.0.keys().map(|to| (*from, *to))) {
            let sent = self.0[from].sent.get(to).copied().unwrap_or(0);
            let received = self.0[to].received.get(from).copied().unwrap_or(0);
            let waiting = in_transit.iter().filter(|pair| **pair == (from, to)).count();
            let misplaced = self.0[to].misplaced;

            ensure(sent == received + waiting && misplaced == 0, invariant, || {
                format!("{from} to {to}: {sent} sent, {waiting} waiting, {received} received, {misplaced} misplaced")
            })?;
        }

        Ok(())
    }

    /// For a ring in which no send or timer waits.
    pub(super) fn check_at_rest(&self) -> Verdict {
        self.check_sends(EXACTLY_ONCE, &[])?;

        let total: i64 = self.0.values().map(|account| account.balance).sum();
        ensure(total == 0, "money is conserved", || format!("{self:?}"))?;

        let has_all_fired = self.0.values().all(|account| account.scheduled.is_empty());
        ensure(has_all_fired, "every timer fires", || format!("{self:?}"))
    }
}
