//! A sub-millisecond timer for [`mio::Poll`].

pub(super) use platform::Timer;

/// epoll timeouts have millisecond resolution, so a `timerfd` wakes the poll instead.
#[cfg(target_os = "linux")]
mod platform {
    use std::io;
    use std::os::fd::{AsRawFd as _, OwnedFd};
    use std::time::Duration;

    use mio::unix::SourceFd;
    use mio::{Interest, Poll, Token};
    use rustix::time::{
        Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create, timerfd_settime,
    };

    #[derive(Debug)]
    pub(crate) struct Timer(OwnedFd);

    impl Timer {
        /// Creates a timer that wakes `poll` with `token`.
        pub(crate) fn new(poll: &Poll, token: Token) -> io::Result<Timer> {
            let timer = timerfd_create(TimerfdClockId::Monotonic, TimerfdFlags::NONBLOCK | TimerfdFlags::CLOEXEC)?;
            poll.registry().register(&mut SourceFd(&timer.as_raw_fd()), token, Interest::READABLE)?;
            Ok(Timer(timer))
        }

        /// Arms the timer to fire once, replacing any earlier deadline.
        pub(crate) fn set(&mut self, after: Duration) -> io::Result<()> {
            // Zero would disarm the timer.
            let after = after.max(Duration::from_nanos(1));
            let it_value = Timespec::try_from(after).map_err(io::Error::other)?;
            let setting = Itimerspec { it_interval: Timespec { tv_sec: 0, tv_nsec: 0 }, it_value };
            timerfd_settime(&self.0, TimerfdTimerFlags::empty(), &setting)?;
            Ok(())
        }

        /// Returns the timeout to use for the next poll, at most `max`.
        pub(crate) fn poll_timeout(&mut self, max: Duration) -> Duration {
            max
        }
    }
}

/// kqueue timeouts have nanosecond resolution, so it is enough to shorten the poll timeout.
#[cfg(not(target_os = "linux"))]
mod platform {
    use std::io;
    use std::time::{Duration, Instant};

    use mio::{Poll, Token};

    #[derive(Debug)]
    pub(crate) struct Timer(Option<Instant>);

    impl Timer {
        pub(crate) fn new(_: &Poll, _: Token) -> io::Result<Timer> {
            Ok(Timer(None))
        }

        pub(crate) fn set(&mut self, after: Duration) -> io::Result<()> {
            self.0 = Some(Instant::now() + after);
            Ok(())
        }

        pub(crate) fn poll_timeout(&mut self, max: Duration) -> Duration {
            let Some(deadline) = self.0 else { return max };
            let remaining = deadline.saturating_duration_since(Instant::now());
            if remaining.is_zero() {
                self.0 = None;
            }
            remaining.min(max)
        }
    }
}
