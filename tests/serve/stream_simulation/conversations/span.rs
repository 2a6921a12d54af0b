//! The model's record of a request: when it was in flight, and what is known about its outcome.

/// The time span of a request, and whether the request is known to have taken effect.
#[derive(Debug, Clone, Copy)]
pub struct Span {
    pub started_at: u64,
    /// `u64::MAX` while the request may still take effect.
    pub ended_at: u64,
    /// Number of times that the request was sent.
    pub attempts: u32,
    pub is_confirmed: bool,
    /// Whether the request was rejected and no other attempt can take effect.
    pub is_rejected: bool,
}

impl Span {
    pub fn begin(now: u64) -> Self {
        Self {
            started_at: now,
            ended_at: u64::MAX,
            attempts: 0,
            is_confirmed: false,
            is_rejected: false,
        }
    }

    pub fn end(&mut self, now: u64, is_confirmed: bool) {
        (self.ended_at, self.is_confirmed) = (now, is_confirmed);
    }

    /// Returns whether the request is certain to be in effect at `at`: it was confirmed before
    /// then, and it started after the last loss.
    pub fn is_in_effect(&self, at: u64, loss: LastLoss) -> bool {
        self.is_confirmed && self.ended_at < at && !loss.is_since(self.started_at)
    }
}

/// When the map last declared a loss of a partition, if ever.
#[derive(Debug, Clone, Copy)]
pub struct LastLoss(pub Option<u64>);

impl LastLoss {
    pub fn is_since(self, at: u64) -> bool {
        self.0 >= Some(at)
    }
}
