//! An in-process replacement for a network link, used by the embedded cluster. Messages are moved
//! to the peer's queue without being encoded.

use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

use super::dial::{Event, LinkDown};
use crate::frame::PROTOCOL_VERSION;

/// One end of a two-way channel between two event loops in one process.
///
/// The channel is unbounded, like a link's send queue, because two loops that both wait for room
/// would deadlock. The protocol's own flow control limits the arguments, outcomes and task ranges
/// that are queued.
#[derive(Debug)]
pub struct Channel<Out, In> {
    /// The peer sees the channel close once this sender and its clones are dropped.
    pub outgoing: UnboundedSender<Out>,
    pub incoming: UnboundedReceiver<In>,
}

impl<Out, In> Channel<Out, In> {
    /// Creates both ends of a channel.
    pub fn pair() -> (Self, Channel<In, Out>) {
        let (outgoing, theirs) = unbounded_channel();
        let (back, incoming) = unbounded_channel();
        (Self { outgoing, incoming }, Channel { outgoing: back, incoming: theirs })
    }

    /// Calls `on_event` with [`Event::Up`], and then with each received message. Returns
    /// [`LinkDown::Ended`] when the peer closes the channel, or `None` once `on_event` returns
    /// false.
    pub async fn serve<Fut>(self, on_event: impl Fn(Event<Out, In>) -> Fut) -> Option<LinkDown>
    where
        Fut: Future<Output = bool>,
    {
        let Self { outgoing, mut incoming } = self;
        let mut event = Event::Up { coordinator: None, version: PROTOCOL_VERSION, out: outgoing };
        while on_event(event).await {
            match incoming.recv().await {
                Some(message) => event = Event::Received(message),
                None => return Some(LinkDown::Ended),
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;
    use std::future::ready;

    use super::*;

    #[tokio::test]
    async fn messages_sent_before_close_arrive_in_order() {
        let (near, far) = Channel::<(), u32>::pair();
        for number in 0..1_000 {
            far.outgoing.send(number).unwrap();
        }
        drop(far);
        let heard = RefCell::new(Vec::new());
        let down = near.serve(|event| {
            if let Event::Received(number) = event {
                heard.borrow_mut().push(number);
            }
            ready(true)
        });
        assert!(matches!(down.await, Some(LinkDown::Ended)));
        assert!(heard.take().into_iter().eq(0..1_000));
    }

    #[tokio::test]
    async fn message_sent_just_before_a_channel_handler_exits_is_received() {
        let (near, mut far) = Channel::<&str, ()>::pair();
        let down = near.serve(|event| {
            let Event::Up { out, .. } = event else { panic!("{event:?}") };
            out.send("last words").unwrap();
            ready(false)
        });
        assert!(down.await.is_none());
        assert_eq!(far.incoming.recv().await, Some("last words"));
        assert_eq!(far.incoming.recv().await, None);
    }
}
