//! A request as the model knows it, and what faults mean for it.

/// When a request began and ended, and whether it is known to have taken effect.
#[derive(Debug, Clone, Copy)]
pub struct Fact {
    pub began: u64,
    /// `u64::MAX` while the request may still take effect.
    pub ended: u64,
    pub is_confirmed: bool,
    /// The partition was divided while the request was under way. True until the request has ended.
    pub was_split: bool,
    /// Some copy may have lacked the request when it ended, and may become one side of a later split.
    was_missed: bool,
}

impl Fact {
    pub fn begin(now: u64) -> Self {
        Self {
            began: now,
            ended: u64::MAX,
            is_confirmed: false,
            was_split: true,
            was_missed: true,
        }
    }

    pub fn end(&mut self, now: u64, is_confirmed: bool, damage: Damage) {
        (self.ended, self.is_confirmed) = (now, is_confirmed);
        self.was_split = damage.is_split_since(self.began);
        self.was_missed = damage.has_stale_copy;
    }

    /// Returns whether the request was confirmed before a time, and no fault may have lost it.
    pub fn holds(&self, at: u64, damage: Damage) -> bool {
        self.is_confirmed && self.ended < at && !damage.is_lost_since(self.began)
    }

    /// Returns whether the partition was divided at some time at which the request may have taken effect.
    pub fn has_met_split(&self, damage: Damage) -> bool {
        self.was_split && damage.is_split_since(self.began)
    }

    /// Returns whether a split may have had a side with the time before the request, but without the request.
    pub fn is_one_sided(&self, damage: Damage) -> bool {
        self.was_split || self.was_missed && damage.is_split_since(self.began)
    }

    /// Like [`Self::holds`], for a request that is not [one-sided](Self::is_one_sided).
    pub fn holds_everywhere(&self, at: u64, damage: Damage) -> bool {
        self.holds(at, damage) && !self.is_one_sided(damage)
    }
}

/// The last times at which a partition was divided, and was without a complete copy. `u64::MAX` while that lasts.
#[derive(Debug, Clone, Copy)]
pub struct Damage {
    pub split_until: Option<u64>,
    pub lost_until: Option<u64>,
    /// Some copy is behind the others now.
    pub has_stale_copy: bool,
}

impl Damage {
    pub fn is_split_since(self, at: u64) -> bool {
        self.split_until >= Some(at)
    }

    pub fn is_lost_since(self, at: u64) -> bool {
        self.lost_until >= Some(at)
    }
}
