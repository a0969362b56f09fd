//! A connection of its own for what any client may send.
//!
//! The client library gives its connection up at a message that it cannot read: a subject or a header that is not UTF-8, a
//! header line without a colon. What others had asked meanwhile would be lost. So requests of plain clients arrive here, and are read
//! byte by byte (`protocol`).
//!
//! It is with the server that the data connection is with, and connected only while that is: another server may not know yet where
//! the asker listens. In a cluster the answers go by here, too.

mod dial;
mod interests;
mod login;
mod protocol;

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::BytesMut;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::time::{Instant, MissedTickBehavior, timeout};
use tokio_util::task::AbortOnDropHandle;

use super::{ConnectOptions, Connection, options};
use crate::types::{BootClock, Clock, Throttle};
use dial::{Dialled, Terms, Wire};
use interests::Interests;
use login::Login;
pub(crate) use protocol::Arrived;
use protocol::ServerSays;

/// Free room for what comes next.
const READ_BYTES: usize = 64 * 1024;
/// How long the server may take in nothing.
const WRITE_LIMIT: Duration = Duration::from_secs(2);
/// So many questions whether it lives may be unanswered, as the client library has it.
const UNANSWERED_MAX: usize = 3;
/// How often what goes wrong is told.
const REPORT_EVERY: Duration = Duration::from_secs(10);

/// Cheap to clone. Connects at the first subscription; closed when the last clone and the last subscription are dropped.
#[derive(Clone)]
pub(crate) struct Listener {
    shared: Arc<Shared>,
    task: Arc<OnceLock<AbortOnDropHandle<()>>>,
}

struct Shared {
    options: ConnectOptions,
    data: Connection,
    interests: Mutex<Interests>,
    /// Something is to be sent.
    unsent: Notify,
    dropped: AtomicU64,
    /// No server would have it when it was tried last.
    is_refused: AtomicBool,
    reports: Throttle,
    refusals: Throttle,
}

/// The messages of one subscription. Dropping it unsubscribes.
pub(crate) struct Heard {
    listener: Listener,
    number: u64,
    from: mpsc::Receiver<Arrived>,
}

impl std::fmt::Debug for Listener {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Listener").field("name", &self.shared.options.name).finish_non_exhaustive()
    }
}

impl Listener {
    /// Beside this data connection, which was made with these options.
    pub(super) fn beside(data: Connection, options: ConnectOptions) -> Self {
        let (interests, unsent, dropped) = (Mutex::default(), Notify::new(), AtomicU64::new(0));
        let [reports, refusals] = [(); 2].map(|()| Throttle::new(REPORT_EVERY));
        let is_refused = AtomicBool::new(false);
        let shared = Arc::new(Shared { options, data, interests, unsent, dropped, is_refused, reports, refusals });
        Self { shared, task: Arc::default() }
    }

    /// Subscribes; at most `capacity` messages wait unread. In force once [`Self::in_force`] is over.
    pub(crate) fn subscribe(&self, subject: &str, queue: Option<&str>, capacity: usize) -> Heard {
        self.task.get_or_init(|| AbortOnDropHandle::new(tokio::spawn(run(Arc::clone(&self.shared)))));
        let (number, from) = self.shared.change(|interests| interests.add(subject, queue, capacity));
        Heard { listener: self.clone(), number, from }
    }

    /// Over once the server knows of all that was subscribed to before.
    pub(crate) async fn in_force(&self) {
        let (waiting, in_force) = oneshot::channel();
        self.shared.change(|interests| interests.tell_in_force(waiting));
        // Whoever would tell lives as long as this.
        let _ = in_force.await;
    }

    /// Sends a message; `false` where that cannot be done here and now.
    pub(crate) fn publish(&self, subject: &str, headers: &[(String, String)], payload: &[u8]) -> bool {
        let head = protocol::publishing(subject, headers, payload.len());
        let is_taken = head.is_some_and(|head| self.shared.interests().publish(&head, payload));
        self.shared.unsent.notify_one();
        is_taken
    }

    /// Whether no server would have it when it was tried last: there is nothing to wait for.
    pub(crate) fn is_refused(&self) -> bool {
        self.shared.is_refused.load(Ordering::Relaxed)
    }

    /// Whether it is connected right now.
    pub(crate) fn is_connected(&self) -> bool {
        self.shared.interests().is_connected()
    }

    /// Messages dropped so far because their readers were too slow.
    pub(crate) fn dropped(&self) -> u64 {
        self.shared.dropped.load(Ordering::Relaxed)
    }
}

impl Heard {
    /// The next message; `None` once the subscription has ended.
    pub(crate) fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<Arrived>> {
        self.from.poll_recv(cx)
    }

    /// Ends it after so many more messages, which are all still read.
    pub(crate) fn end_after(&self, more: u64) {
        self.listener.shared.change(|interests| interests.end_after(self.number, more));
    }
}

impl Drop for Heard {
    fn drop(&mut self) {
        self.listener.shared.change(|interests| interests.remove(self.number));
    }
}

impl Shared {
    fn interests(&self) -> MutexGuard<'_, Interests> {
        self.interests.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn change<T>(&self, change: impl FnOnce(&mut Interests) -> T) -> T {
        let changed = change(&mut self.interests());
        self.unsent.notify_one();
        changed
    }

    /// Such as a subject that this user may not listen to: the others go on.
    fn refused(&self, error: &str) {
        if let Some(held_back) = self.refusals.pass(BootClock.now()) {
            tracing::warn!(connection = self.options.name, error, held_back, "NATS reported an error");
        }
    }

    /// `login` is read once.
    async fn dial(&self, login: &mut Option<Login>) -> Result<Dialled, String> {
        let (given, who) = self.options.login().map_err(|error| error.to_string())?;
        let login = match login {
            Some(login) => login,
            None => login.insert(Login::read(who)?),
        };
        dial::dial(&self.data, &Terms { options: &self.options, login, given: &given }).await
    }

    fn report(&self, reason: &str) {
        if self.reports.pass(BootClock.now()).is_some() {
            let connection = &self.options.name;
            tracing::warn!(connection, reason, "cannot receive requests from plain NATS clients; retrying");
        }
    }
}

/// Connected for as long as the data connection is.
async fn run(shared: Arc<Shared>) {
    let mut data = shared.data.connected();
    let (mut attempt, mut login) = (0, None);
    loop {
        if data.wait_for(|connected| *connected).await.is_err() {
            return;
        }
        let dialled = shared.dial(&mut login).await;
        shared.is_refused.store(dialled.is_err() && shared.data.is_connected(), Ordering::Relaxed);
        match dialled {
            Ok(dialled) => {
                let began = Instant::now();
                shared.interests().connected();
                let ended = listen(&shared, dialled).await;
                shared.interests().disconnected();
                tracing::debug!(connection = shared.options.name, ended, "listener connection closed");
                // A server that hangs up at once is not asked at once.
                attempt = if began.elapsed() > shared.options.reconnect_delay_max { 0 } else { attempt + 1 };
            }
            Err(reason) => {
                attempt += 1;
                if shared.data.is_connected() {
                    shared.report(&reason);
                }
            }
        }
        tokio::time::sleep(options::reconnect_delay(attempt, shared.options.reconnect_delay_max)).await;
    }
}

/// Until the connection ends, or ought to: why.
async fn listen(shared: &Shared, Dialled { mut wire, mut read, beside }: Dialled) -> String {
    let mut data = shared.data.connected();
    let mut questions = tokio::time::interval(shared.options.ping_interval);
    // After a pause of this process the server has to have the time to answer.
    questions.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        if let Err(reason) = take_in(shared, &mut read) {
            return reason;
        }
        let unsent = shared.interests().take_unsent();
        if !unsent.is_empty()
            && let Err(reason) = send(&mut wire, &unsent).await
        {
            return reason;
        }
        read.reserve(READ_BYTES);
        tokio::select! {
            got = wire.read_buf(&mut read) => match got {
                Ok(0) => return "the server closed the connection".to_owned(),
                // Whoever says something lives.
                Ok(_) => questions.reset(),
                Err(error) => return error.to_string(),
            },
            () = shared.unsent.notified() => {}
            _ = questions.tick() => {
                let mut interests = shared.interests();
                if interests.unanswered() >= UNANSWERED_MAX {
                    return "the server is not responding".to_owned();
                }
                interests.ask_for_life();
            }
            changed = data.changed() => {
                if changed.is_err() || !*data.borrow_and_update() || dial::server_of(&shared.data) != beside {
                    return "the data connection is down or has moved to another server".to_owned();
                }
            }
        }
    }
}

/// Everything that is there as a whole.
fn take_in(shared: &Shared, read: &mut BytesMut) -> Result<(), String> {
    while let Some(said) = protocol::next(read)? {
        match said {
            ServerSays::Message(number, message) => {
                if !shared.interests().deliver(number, message) {
                    shared.dropped.fetch_add(1, Ordering::Relaxed);
                }
            }
            ServerSays::Ping => shared.interests().say("PONG\r\n"),
            ServerSays::Pong => shared.interests().returned(),
            ServerSays::Error(error) => shared.refused(&error),
            // The data connection hears of the cluster, too.
            ServerSays::Info(_) | ServerSays::Ok => {}
        }
    }
    Ok(())
}

async fn send(wire: &mut Wire, bytes: &[u8]) -> Result<(), String> {
    let sent = async {
        wire.write_all(bytes).await?;
        wire.flush().await
    };
    match timeout(WRITE_LIMIT, sent).await {
        Ok(sent) => sent.map_err(|error| error.to_string()),
        Err(_) => Err("timed out writing to the server".to_owned()),
    }
}
