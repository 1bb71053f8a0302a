//! Connects a link's task with other tasks.
//!
//! Through a [`LinkHandle`], they queue messages, request probes and close the link. The
//! link's task takes the queued messages through [`Outgoing`].

use std::sync::{Arc, Mutex};
use std::time::Duration;

use quinn::Connection;
use rustls::pki_types::CertificateDer;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until};
use weave_os::sync::lock;
use weave_proto::peer::{Message, Refusal};
use weave_topology::Watch;

use crate::send_queue::{NewsPolicy, SendQueue};
use crate::watchdog::Watchdog;

/// Sets the pause between two messages with [news](crate::send_queue), the gossip that may be held back and
/// merged. The pause is this factor times the delay that load causes: the link's current round trip time
/// minus its lowest. So busy nodes get fewer and larger messages, while a long distance alone causes no
/// pause.
const NEWS_PAUSE_FACTOR: u32 = 8;
const MAX_NEWS_PAUSE: Duration = Duration::from_secs(2);

/// Sends messages on a link, or closes it, from outside of its task.
#[derive(Debug)]
pub(crate) struct LinkHandle {
    queue: Mutex<SendQueue>,
    queued: Notify,
    /// The reason to close the link with. `None` while it stays open.
    refusal: Mutex<Option<Refusal>>,
    refused: Notify,
    certificate: CertificateDer<'static>,
    pub(super) connection: Connection,
    pub(super) watchdog: Arc<Watchdog>,
    pub(super) port_test_requested: Notify,
}

impl LinkHandle {
    pub(super) fn new(
        certificate: CertificateDer<'static>,
        connection: Connection,
        watchdog: Arc<Watchdog>,
    ) -> Self {
        Self {
            queue: Mutex::default(),
            queued: Notify::new(),
            refusal: Mutex::default(),
            refused: Notify::new(),
            certificate,
            connection,
            watchdog,
            port_test_requested: Notify::new(),
        }
    }

    /// Changes how often the link is probed, or requests one probe or the test of the peer's port.
    pub(crate) fn handle_watch(&self, watch: Watch) {
        match watch {
            Watch::Closely => self.watchdog.set_quiet(false),
            Watch::Quietly => self.watchdog.set_quiet(true),
            Watch::ProbeNow => self.watchdog.request_probe(),
            Watch::TestPort => self.port_test_requested.notify_one(),
        }
    }

    /// Queues a message.
    pub(crate) fn send(&self, message: Message) {
        lock(&self.queue).push(message);
        self.queued.notify_one();
    }

    /// Requests to close the link. Only the reason of the first request is sent to the peer.
    pub(crate) fn close(&self, refusal: Refusal) {
        lock(&self.refusal).get_or_insert(refusal);
        self.refused.notify_one();
    }

    pub(crate) fn certificate(&self) -> &CertificateDer<'static> {
        &self.certificate
    }

    #[cfg(test)]
    pub(crate) const fn connection(&self) -> &Connection {
        &self.connection
    }

    fn pop(&self, news: NewsPolicy) -> Popped {
        let mut queue = lock(&self.queue);
        let had_news = queue.has_news();
        let message = queue.pop_next(news);
        Popped { message, had_news, has_news: queue.has_news() }
    }

    /// Returns the number of messages that the full queue has dropped.
    pub(super) fn dropped(&self) -> u64 {
        lock(&self.queue).dropped()
    }

    /// Waits until [`close`](Self::close) is called.
    pub(super) async fn close_requested(&self) -> Refusal {
        loop {
            if let Some(refusal) = lock(&self.refusal).clone() {
                return refusal;
            }
            self.refused.notified().await;
        }
    }
}

/// Takes the messages of a link from its queue, and holds back news during pauses.
pub(super) struct Outgoing<'a> {
    handle: &'a LinkHandle,
    pause_end: Instant,
}

impl<'a> Outgoing<'a> {
    pub(super) fn new(handle: &'a LinkHandle) -> Self {
        Self { handle, pause_end: Instant::now() }
    }

    /// Waits for the next message to send. Sending the last of the queued news starts a new pause.
    pub(super) async fn next_message(&mut self) -> Message {
        loop {
            let now = Instant::now();
            let news = if self.pause_end <= now { NewsPolicy::Send } else { NewsPolicy::HoldBack };
            let Popped { message, had_news, has_news } = self.handle.pop(news);
            if had_news && !has_news {
                self.pause_end = now + self.news_pause();
            }
            if let Some(message) = message {
                return message;
            }
            tokio::select! {
                () = self.handle.queued.notified() => {}
                () = sleep_until(self.pause_end), if has_news => {}
            }
        }
    }

    /// Returns how long to hold back news, by [`NEWS_PAUSE_FACTOR`].
    fn news_pause(&self) -> Duration {
        let load_delay = self.handle.connection.rtt().saturating_sub(self.handle.connection.min_rtt());
        (load_delay * NEWS_PAUSE_FACTOR).min(MAX_NEWS_PAUSE)
    }
}

/// The next message of the queue, and whether the queue had news before and after its removal.
struct Popped {
    message: Option<Message>,
    had_news: bool,
    has_news: bool,
}
