//! Counts the requests in flight on this core, as a measure of its load.

use std::cell::Cell;
use std::rc::Rc;

thread_local! {
    static REQUESTS: Rc<Cell<usize>> = Rc::default();
}

/// Counts a request as in flight on this core until dropped.
pub struct RequestInFlight(Rc<Cell<usize>>);

/// Counts a request as in flight until the returned guard is dropped.
pub fn begin_request() -> RequestInFlight {
    let requests = REQUESTS.with(Rc::clone);
    requests.set(requests.get() + 1);
    RequestInFlight(requests)
}

/// Returns the number of requests in flight on this core.
pub fn requests_in_flight() -> usize {
    REQUESTS.with(|requests| requests.get())
}

impl Drop for RequestInFlight {
    fn drop(&mut self) {
        self.0.set(self.0.get() - 1);
    }
}
