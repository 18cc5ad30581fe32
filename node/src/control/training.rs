//! `coel train` on the control socket. After the request line and its reply, a connection carries training packets.

mod client;

pub(crate) use client::Mesh;

use super::{Conversation, Reply};
use crate::mesh::foreground::Need;
use crate::training::Training;
use crate::training::link::Link;

pub(super) async fn converse(mut conversation: Conversation, training: Training) {
    conversation.say(&Reply::Done(serde_json::Value::Null)).await;
    let _waiter = training.waiters().wait_for(Need::Training);
    let process = coel_os::channel::peer_pid(&conversation.stream);
    training.assist(Link::to_command(conversation.stream), process).await;
}
