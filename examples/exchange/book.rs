//! The order books, as a replicated service. Each instrument belongs to one partition.

use std::collections::{BTreeMap, VecDeque};
use std::io::{self, Read, Write};

use highwater::service::{Archived, Service, Step};

/// The topic that gets a line of text for each trade, with the instrument as its key.
pub const FILLS: &str = "fills";

#[derive(rkyv::Archive, rkyv::Serialize)]
pub struct Order {
    pub instrument: String,
    pub trader: u32,
    pub buys: bool,
    pub price: u32,
    pub quantity: u32,
    /// What is left of the order is cancelled after this long. 0 is never.
    pub good_for_ms: u32,
}

#[derive(serde::Serialize, serde::Deserialize)]
struct Resting {
    id: u64,
    trader: u32,
    quantity: u32,
}

/// An instrument, whether its side buys, and a price.
type Level = (String, bool, u32);

#[derive(Default, serde::Serialize, serde::Deserialize)]
pub struct Books {
    levels: BTreeMap<Level, VecDeque<Resting>>,
    expiring: BTreeMap<u64, Level>,
}

impl Books {
    fn best(&self, instrument: &str, buys: bool) -> Option<u32> {
        let mut side =
            self.levels.range((instrument.to_owned(), buys, 0)..=(instrument.to_owned(), buys, u32::MAX));
        if buys { side.next_back() } else { side.next() }.map(|((.., price), _)| *price)
    }

    fn remove(&mut self, level: &Level, id: u64) {
        self.expiring.remove(&id);
        let orders = self.levels.entry(level.clone()).or_default();
        orders.retain(|order| order.id != id);
        if orders.is_empty() {
            self.levels.remove(level);
        }
    }
}

impl Service for Books {
    type Command = Order;
    type Query = String;
    /// For an order, its id and how much of it was filled at once. For an instrument, the best bid and offer, or 0.
    type Answer = (u64, u64);

    fn apply(&mut self, step: &mut Step<'_, Self>, order: &Archived<Order>) -> (u64, u64) {
        let (id, instrument, buys) = (step.offset(), order.instrument.as_str(), order.buys);
        let (trader, limit, mut left) =
            (order.trader.to_native(), order.price.to_native(), order.quantity.to_native());
        while let Some(price) =
            self.best(instrument, !buys).filter(|price| if buys { *price <= limit } else { *price >= limit })
            && left > 0
        {
            let level = (instrument.to_owned(), !buys, price);
            let other = self.levels.get_mut(&level).and_then(VecDeque::front_mut).expect("no level is empty");
            let quantity = left.min(other.quantity);
            (left, other.quantity) = (left - quantity, other.quantity - quantity);
            let (buyer, seller) = if buys { (trader, other.trader) } else { (other.trader, trader) };
            step.emit(
                FILLS,
                instrument,
                format!("{instrument} {quantity} at {price} buyer {buyer} seller {seller}"),
            );
            if let Resting { id, quantity: 0, .. } = *other {
                step.cancel(id);
                self.remove(&level, id);
            }
        }
        if left > 0 {
            let level = (instrument.to_owned(), buys, limit);
            if order.good_for_ms > 0 {
                step.schedule(id, step.time_ms() + i64::from(order.good_for_ms.to_native()));
                self.expiring.insert(id, level.clone());
            }
            self.levels.entry(level).or_default().push_back(Resting { id, trader, quantity: left });
        }
        (id, (order.quantity - left).into())
    }

    fn timer(&mut self, _: &mut Step<'_, Self>, id: u64) {
        if let Some(level) = self.expiring.remove(&id) {
            self.remove(&level, id);
        }
    }

    fn query(&self, instrument: &Archived<String>) -> (u64, u64) {
        [true, false].map(|buys| self.best(instrument, buys).unwrap_or(0).into()).into()
    }

    fn save(&self, _version: u32, out: &mut dyn Write) -> io::Result<()> {
        postcard::to_io(self, out).map(drop).map_err(io::Error::other)
    }

    fn load(_version: u32, saved: &mut dyn Read) -> io::Result<Self> {
        let mut bytes = Vec::new();
        saved.read_to_end(&mut bytes)?;
        postcard::from_bytes(&bytes).map_err(io::Error::other)
    }
}
