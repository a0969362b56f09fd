//! Notices when a state machine finds one of its own invariants broken. A node catches that panic and restarts, so the
//! seed might pass otherwise.

use std::cell::RefCell;
use std::sync::Once;

const PREFIX: &str = "invariant broken";

thread_local! {
    /// A run has one thread.
    static FIRST: RefCell<Option<String>> = const { RefCell::new(None) };
}

/// Runs `work`, and also returns the first invariant that broke meanwhile.
pub(crate) fn watch<T>(work: impl FnOnce() -> T) -> (T, Option<String>) {
    static HOOK: Once = Once::new();
    HOOK.call_once(install_hook);

    FIRST.take();
    let result = work();

    (result, FIRST.take())
}

fn install_hook() {
    let print = std::panic::take_hook();

    std::panic::set_hook(Box::new(move |info| {
        let payload = info.payload();
        let message = payload.downcast_ref::<String>().map(String::as_str).or(payload.downcast_ref::<&str>().copied());

        if let Some(message) = message.filter(|message| message.starts_with(PREFIX)) {
            FIRST.with_borrow_mut(|first| _ = first.get_or_insert_with(|| message.to_owned()));
        }

        print(info);
    }));
}

#[test]
fn a_caught_panic_of_an_invariant_is_reported() {
    let (_, broken) = watch(|| std::panic::catch_unwind(|| panic!("invariant broken: on purpose")));
    assert_eq!(broken.as_deref(), Some("invariant broken: on purpose"));
    assert_eq!(watch(|| ()), ((), None));
}
