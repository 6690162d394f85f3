//! The exchange's own protocol, on the node's cores. Frames begin with their length, and numbers are big-endian.
//!
//! | from | frame |
//! |---|---|
//! | client, first | its trader number (4 bytes) |
//! | client | `B` or `S`, price (4), quantity (4), ms until it expires or 0 (4), instrument |
//! | client | `Q`, instrument |
//! | exchange, in the order of the requests | `A`, order id (8), quantity filled at once (8); or `Q`, bid (8), offer (8) |
//! | exchange, at any time | `F` and the text of one of the trader's fills |

use highwater::service::Answering;
use highwater::{Protocol, Result, Session};
use tokio::sync::mpsc;

use crate::book::{Books, FILLS, Order};

/// The orders that one client may have in flight.
const WINDOW: usize = 256;

pub struct Gateway;

impl Protocol for Gateway {
    async fn serve(&self, session: Session) -> Result<()> {
        let Ok(trader) = session.frame().await[..].try_into().map(u32::from_be_bytes) else { return Ok(()) };
        let books = session.service::<Books>("books")?;

        let (mut fills, pushing) = (session.subscribe(FILLS).await?, session.clone());
        session.spawn(async move {
            let (as_buyer, as_seller) = (format!(" buyer {trader} "), format!(" seller {trader}"));
            loop {
                let fill = fills.next().await?;
                let text = String::from_utf8_lossy(fill.value().map_or(&[], |value| value));
                if text.contains(&as_buyer) || text.ends_with(&as_seller) {
                    pushing.room().await?;
                    pushing.send(format!("F{text}").as_bytes());
                }
            }
        });

        let ((waiting, mut in_flight), answering) =
            (mpsc::channel::<(u8, Answering<(u64, u64)>)>(WINDOW), session.clone());
        session.spawn(async move {
            while let Some((kind, answer)) = in_flight.recv().await {
                let (first, second) = answer.await?;
                answering.send(&[&[kind][..], &first.to_be_bytes(), &second.to_be_bytes()].concat());
            }
            Ok(())
        });

        loop {
            let frame = session.frame().await;
            let begun = match frame.split_first() {
                Some((b'Q', instrument)) => {
                    str::from_utf8(instrument).ok().map(|name| (b'Q', books.query(name, &name.to_owned())))
                }
                Some((side @ (b'B' | b'S'), rest)) => order(trader, *side == b'B', rest)
                    .map(|order| (b'A', books.call(&order.instrument, &order))),
                _ => None,
            };
            // A frame that cannot be read ends the connection.
            let Some(begun) = begun else { return Ok(()) };
            if waiting.send(begun).await.is_err() {
                return Ok(());
            }
        }
    }
}

fn order(trader: u32, buys: bool, bytes: &[u8]) -> Option<Order> {
    let (numbers, instrument) = bytes.split_first_chunk::<12>()?;
    let [price, quantity, good_for_ms] = [0, 1, 2].map(|at| u32::from_be_bytes(numbers.as_chunks().0[at]));
    let instrument = str::from_utf8(instrument)
        .ok()
        .filter(|name| name.len() <= 16 && name.bytes().all(|byte| byte.is_ascii_graphic()))?;
    Some(Order { instrument: instrument.to_owned(), trader, buys, price, quantity, good_for_ms })
}
