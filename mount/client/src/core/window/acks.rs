//! Tracks which replies have arrived, and acknowledges them to the server as a floor and a list of higher numbers.

use proto::RequestNo;
use proto::message::Acked;
use std::collections::BTreeMap;

/// How far request numbers may run ahead of the floor. The server remembers 1024 unacknowledged replies per session,
/// and the list must fit in a record.
pub(crate) const MAX_AHEAD: u64 = 768;

const _: () = assert!(MAX_AHEAD < Acked::MAX_ALSO as u64);

#[derive(Default)]
pub(crate) struct Acks {
    /// Every request up to this number has its reply.
    floor: RequestNo,
    /// The numbers above the floor that have a reply, each with the first request that acknowledged it.
    above: BTreeMap<RequestNo, Option<RequestNo>>,
    /// The highest number with a reply. The server has admitted all requests up to it.
    top: RequestNo,
}

impl Acks {
    pub(crate) fn floor(&self) -> RequestNo {
        self.floor
    }

    pub(crate) fn top(&self) -> RequestNo {
        self.top
    }

    pub(crate) fn note_reply(&mut self, number: RequestNo) {
        self.top = self.top.max(number);
        if number <= self.floor {
            return;
        }
        self.above.insert(number, None);
        while self.above.remove(&self.floor.next()).is_some() {
            self.floor = self.floor.next();
        }
    }

    /// The acknowledgements for request `number` to carry. A number above the floor is repeated until the server has
    /// admitted a request that carried it.
    pub(crate) fn for_request(&mut self, number: RequestNo) -> Acked {
        let top = self.top;
        let mut also = Vec::new();
        for (replied, first_sent_in) in &mut self.above {
            if first_sent_in.is_none_or(|first_sent_in| first_sent_in > top) {
                first_sent_in.get_or_insert(number);
                also.push(*replied);
            }
        }
        Acked { floor: self.floor, also }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn out_of_order_replies_are_acknowledged_until_the_server_has_the_acknowledgement() {
        let mut acks = Acks::default();
        for n in [1, 3, 4] {
            acks.note_reply(RequestNo(n));
        }
        let expected = Acked { floor: RequestNo(1), also: vec![RequestNo(3), RequestNo(4)] };
        assert_eq!(acks.for_request(RequestNo(5)), expected);
        assert_eq!(acks.for_request(RequestNo(6)), expected, "5 may be lost");
        acks.note_reply(RequestNo(5));
        assert_eq!(acks.for_request(RequestNo(7)).also, [RequestNo(5)]);
        acks.note_reply(RequestNo(2));
        assert_eq!(acks.for_request(RequestNo(8)), Acked { floor: RequestNo(5), also: vec![] });
    }
}
