//! The retained messages of one partition of the service. A message belongs to the partition of its topic.

use std::collections::BTreeMap;

use rkyv::{Archive, Deserialize, Serialize};

use crate::commands::{Author, Message};
use crate::topics;

const BYTES_MAX: usize = 64 << 20;
/// A search runs on a core, so it ends after so many topics, or once it has found so many bytes.
const PAGE_TOPICS: usize = 1000;
const PAGE_BYTES: usize = 16 << 10;

#[derive(Archive, Serialize, Deserialize, Default)]
pub struct RetainedMessages {
    by_topic: BTreeMap<String, (Author, Message)>,
    bytes: usize,
    /// When each was set, unless that was by a will. Version 2 saves this apart.
    #[rkyv(with = rkyv::with::Skip)]
    pub set_at_ms: BTreeMap<String, i64>,
}

#[derive(Archive, Serialize)]
pub struct Search {
    pub filter: String,
    /// The first topic to look at.
    pub from: String,
}

#[derive(Archive, Serialize, Deserialize, Default)]
pub struct Page {
    pub messages: Vec<Message>,
    /// Where the search goes on.
    pub next: Option<String>,
}

impl RetainedMessages {
    pub fn is_will(&self, topic: &str) -> bool {
        !self.set_at_ms.contains_key(topic) && self.by_topic.contains_key(topic)
    }

    pub fn is_set_by_another(&self, topic: &str, author: &Author, since_ms: i64) -> bool {
        let is_recent = self.set_at_ms.get(topic).is_some_and(|at_ms| *at_ms >= since_ms);
        is_recent && self.by_topic[topic].0.client != author.client || self.is_outdated(topic, author)
    }

    /// A node that stood still may pass on a message that its client has since replaced through another node.
    fn is_outdated(&self, topic: &str, author: &Author) -> bool {
        self.by_topic
            .get(topic)
            .is_some_and(|(known, _)| known.client == author.client && known.epoch > author.epoch)
    }

    /// An empty payload deletes. Returns `false` if there is no room.
    pub fn set(&mut self, author: Author, message: Message, at_ms: Option<i64>) -> bool {
        let size =
            |author: &Author, of: &Message| author.client.len() + 2 * of.topic.len() + of.payload.len() + 256;
        let old = self.by_topic.get(&message.topic);
        if self.is_outdated(&message.topic, &author) {
            return true;
        }
        let others = self.bytes - old.map_or(0, |(author, message)| size(author, message));
        if message.payload.is_empty() {
            self.bytes = others;
            self.by_topic.remove(&message.topic);
            self.set_at_ms.remove(&message.topic);
            return true;
        }
        let bytes = others + size(&author, &message);
        if bytes <= BYTES_MAX {
            self.bytes = bytes;
            match at_ms {
                Some(at_ms) => self.set_at_ms.insert(message.topic.clone(), at_ms),
                None => self.set_at_ms.remove(&message.topic),
            };
            self.by_topic.insert(message.topic.clone(), (author, message));
        }
        bytes <= BYTES_MAX
    }

    pub fn search(&self, filter: &str, from: &str) -> Page {
        let (mut page, mut bytes) = (Page::default(), 0);
        let Some(prefix) = topics::prefix(filter) else {
            page.messages.extend(self.by_topic.get(filter).map(|(_, message)| message.clone()));
            return page;
        };
        let candidates = self.by_topic.range(from.max(prefix).to_owned()..);
        for (seen, (topic, (_, message))) in
            candidates.take_while(|(topic, _)| topic.starts_with(prefix)).enumerate()
        {
            if seen == PAGE_TOPICS || bytes >= PAGE_BYTES {
                page.next = Some(topic.clone());
                break;
            }
            if topics::matches(filter, topic) {
                bytes += topic.len() + message.payload.len();
                page.messages.push(message.clone());
            }
        }
        page
    }
}
