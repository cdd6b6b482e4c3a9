//! Keeps a connection's task on its thread.
//!
//! hyper wakes a connection's own task when a handler drops the request body. Tokio takes that for a yield: it wakes a second
//! worker, which then steals the task. So every request with a body would cost a thread wakeup, and move its connection to
//! another core.

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use futures_util::task::AtomicWaker;

/// A future that keeps waking itself still yields after this many polls.
const POLLS_MAX: usize = 2;

const IDLE: u8 = 0;
const POLLING: u8 = 1;
const WOKEN: u8 = 2;

#[derive(Default)]
struct Interceptor {
    state: AtomicU8,
    task: AtomicWaker,
}

impl Wake for Interceptor {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if self.state.swap(WOKEN, Ordering::AcqRel) == IDLE {
            self.task.wake();
        }
    }
}

/// Runs `future`, and polls it again at once if it is woken during a poll. [`tokio::task::yield_now`] still yields, because it
/// wakes the task afterwards.
pub(super) fn repolling<F: Future + Unpin>(mut future: F) -> impl Future<Output = F::Output> {
    let interceptor = Arc::<Interceptor>::default();
    let waker = Waker::from(Arc::clone(&interceptor));
    poll_fn(move |context| {
        interceptor.task.register(context.waker());
        for _ in 0..POLLS_MAX {
            // A swap, to see what an earlier waker has written.
            interceptor.state.swap(POLLING, Ordering::AcqRel);
            let poll = std::pin::Pin::new(&mut future).poll(&mut Context::from_waker(&waker));
            if poll.is_ready() || interceptor.state.swap(IDLE, Ordering::AcqRel) == POLLING {
                return poll;
            }
        }
        context.waker().wake_by_ref();
        Poll::Pending
    })
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use futures_util::FutureExt as _;

    use super::*;

    #[derive(Default)]
    struct Task(AtomicU8);

    impl Wake for Task {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    #[test]
    fn absorbs_one_wakeup_during_a_poll_and_loses_none() {
        // How often the future wakes itself, and then the expected polls and wakeups of the task.
        for (self_wakes, polls, wakeups) in [(0, 1, 0), (1, 2, 0), (2, 2, 1), (100, 2, 1)] {
            let wakers = RefCell::new(Vec::new());
            let mut future = repolling(poll_fn(|context| {
                if wakers.borrow().len() < self_wakes {
                    context.waker().wake_by_ref();
                }
                wakers.borrow_mut().push(context.waker().clone());
                Poll::<()>::Pending
            }));
            let task = Arc::<Task>::default();
            assert!(future.poll_unpin(&mut Context::from_waker(&Arc::clone(&task).into())).is_pending());
            assert_eq!((wakers.borrow().len(), task.0.load(Ordering::Relaxed)), (polls, wakeups));
            wakers.borrow()[0].wake_by_ref();
            assert_eq!(task.0.load(Ordering::Relaxed), wakeups + 1);
        }
    }

    #[tokio::test]
    async fn yielding_lets_other_tasks_run() {
        let other = tokio::spawn(async {});
        repolling(Box::pin(tokio::task::yield_now())).await;
        assert!(other.is_finished());
    }
}
