//! A request as the model knows it.

/// When a request began and ended, and whether it is known to have taken effect.
#[derive(Debug, Clone, Copy)]
pub struct Fact {
    pub began: u64,
    /// `u64::MAX` while the request may still take effect.
    pub ended: u64,
    /// How often a client has sent it.
    pub attempts: u32,
    pub is_confirmed: bool,
    /// It was refused, and no other attempt can take effect.
    pub is_rejected: bool,
}

impl Fact {
    pub fn begin(now: u64) -> Self {
        Self {
            began: now,
            ended: u64::MAX,
            attempts: 0,
            is_confirmed: false,
            is_rejected: false,
        }
    }

    pub fn end(&mut self, now: u64, is_confirmed: bool) {
        (self.ended, self.is_confirmed) = (now, is_confirmed);
    }

    /// Returns whether the request was confirmed before a time, and began after the last loss.
    pub fn holds(&self, at: u64, loss: LastLoss) -> bool {
        self.is_confirmed && self.ended < at && !loss.is_since(self.began)
    }
}

/// The time at which the map has last decided on a loss of a partition, if it has.
#[derive(Debug, Clone, Copy)]
pub struct LastLoss(pub Option<u64>);

impl LastLoss {
    pub fn is_since(self, at: u64) -> bool {
        self.0 >= Some(at)
    }
}
