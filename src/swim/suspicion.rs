//! The suspicion timeout: long with a single accuser, short once others confirm the suspicion ("Local Health Aware
//! Suspicion" in the Lifeguard paper).
//!
//! This module runs on the control core and is pure. Logarithms are in fixed point, so that simulations give identical
//! results on every platform.

use std::time::Duration;

use highwater_shards::time::Instant;

use super::config::SwimConfig;
use super::identity::GossipId;

/// Maximum number of accusers of one suspect that are remembered, including the first.
const ACCUSERS_MAX: usize = 8;
/// Maximum number of restarts of one suspicion timer. Unlike in plain SWIM, a datagram from the suspect restarts the
/// timer. The limit ensures that a member that can only send is still declared dead.
const TIMER_RESTARTS_MAX: u8 = 10;

#[derive(Debug)]
pub(super) struct Suspicion {
    started: Instant,
    accusers: [GossipId; ACCUSERS_MAX],
    count: usize,
    timer_restarts: u8,
    pub deadline: Instant,
}

impl Suspicion {
    /// Begins a suspicion. `accuser` is [`GossipId::NOBODY`] if no live accuser is known, for example if the suspicion was
    /// learned through anti-entropy.
    pub(super) fn new(now: Instant, accuser: GossipId, limits: &SuspicionBounds) -> Self {
        let mut accusers = [GossipId::NOBODY; ACCUSERS_MAX];
        accusers[0] = accuser;
        Self { started: now, accusers, count: 1, timer_restarts: 0, deadline: now + limits.timeout(0) }
    }

    /// Adds an accuser, which shortens the suspicion. Returns `false` if this
    /// accuser was counted before, or if there are enough accusers already.
    pub(super) fn confirm(&mut self, accuser: GossipId, limits: &SuspicionBounds) -> bool {
        let confirmations = self.count - 1;
        let most = (limits.confirmations as usize).min(ACCUSERS_MAX - 1);
        if confirmations >= most || self.accusers[..self.count].contains(&accuser) {
            return false;
        }
        self.accusers[self.count] = accuser;
        self.count += 1;
        self.deadline = self.started + limits.timeout(self.count - 1);
        true
    }

    /// Returns the member that most recently raised or confirmed the suspicion. Gossip about the suspect carries this
    /// id.
    pub(super) fn accuser(&self) -> GossipId {
        self.accusers[self.count - 1]
    }

    /// Whether the suspicion has enough confirmations for its timeout to be at the minimum.
    pub(super) fn is_confirmed(&self, limits: &SuspicionBounds) -> bool {
        self.count > limits.confirmations as usize
    }

    /// Whether `accuser` raised or confirmed this suspicion.
    pub(super) fn has_accuser(&self, accuser: GossipId) -> bool {
        self.accusers[..self.count].contains(&accuser)
    }

    /// Whether any member other than `own` raised or confirmed this suspicion.
    pub(super) fn has_other_accuser(&self, own: GossipId) -> bool {
        self.accusers[..self.count].iter().any(|accuser| *accuser != own && *accuser != GossipId::NOBODY)
    }

    /// Restarts the timer, because the suspect sent a datagram. Does nothing and returns `false` if the timer has
    /// already been restarted `TIMER_RESTARTS_MAX` times.
    pub(super) fn restart_timer(&mut self, now: Instant, limits: &SuspicionBounds) -> bool {
        if self.timer_restarts >= TIMER_RESTARTS_MAX {
            return false;
        }
        self.timer_restarts += 1;
        self.started = now;
        self.deadline = now + limits.timeout(self.count - 1);
        true
    }

    /// Delays the suspicion timeout. `by` is how long this process was stalled or received no datagrams.
    pub(super) fn postpone(&mut self, by: Duration) {
        self.started = self.started + by;
        self.deadline = self.deadline + by;
    }
}

/// Bounds of the suspicion timeout, which depend on the number of members.
#[derive(Clone, Copy, Debug)]
pub(super) struct SuspicionBounds {
    least: Duration,
    most: Duration,
    confirmations: u32,
}

impl SuspicionBounds {
    /// Computes the bounds for a cluster with this many live members, including the local member.
    pub(super) fn new(config: &SwimConfig, members: usize) -> Self {
        let members = u32::try_from(members).unwrap_or(u32::MAX).max(1);
        let log10 = (log2(members) * 65536 / log2(10)).max(65536);
        let interval = u64::try_from(config.ping_interval.as_nanos()).unwrap_or(u64::MAX);
        let factor = u128::from(config.suspicion_multiplier) * u128::from(log10);
        let least = u64::try_from((u128::from(interval) * factor) >> 16).unwrap_or(u64::MAX);
        let least = Duration::from_nanos(least);
        // Neither the accused nor the first accuser can confirm a suspicion.
        let others = members.saturating_sub(2);
        let dynamic = config.extensions.dynamic_suspicion;
        let confirmations = if dynamic { config.suspicion_confirmations.min(others) } else { 0 };
        let factor = if confirmations == 0 { 1 } else { config.suspicion_max_multiplier.max(1) };
        Self { least, most: least.saturating_mul(factor), confirmations }
    }

    pub(super) fn with_slack(self, slack: Duration) -> Self {
        Self { least: self.least.saturating_add(slack), most: self.most.saturating_add(slack), ..self }
    }

    /// Returns the suspicion timeout by the Lifeguard paper's formula:
    /// `max(Min, Max - (Max - Min) * log(C + 1) / log(K + 1))`. C is `confirmations`, the number received so far. K is
    /// `self.confirmations`, the number needed to reach the minimum.
    pub(super) fn timeout(&self, confirmations: usize) -> Duration {
        if self.confirmations == 0 {
            return self.least;
        }
        let confirmations = u32::try_from(confirmations).unwrap_or(u32::MAX).min(self.confirmations);
        let range = u64::try_from((self.most - self.least).as_nanos()).unwrap_or(u64::MAX);
        let part = u128::from(log2(confirmations + 1)) << 16;
        let part = part / u128::from(log2(self.confirmations + 1));
        let less = u64::try_from((u128::from(range) * part) >> 16).unwrap_or(u64::MAX);
        (self.most - Duration::from_nanos(less)).max(self.least)
    }
}

/// Returns the base-2 logarithm in fixed point, with 16 fractional bits. Returns 0 if `n` is 0.
fn log2(n: u32) -> u64 {
    let Some(whole) = n.checked_ilog2() else { return 0 };
    // The mantissa is in [1, 2) and has 31 binary places. Each squaring yields the next binary place of the logarithm.
    let mut mantissa = (u64::from(n) << 31) >> whole;
    let mut log = u64::from(whole);
    for _ in 0..16 {
        mantissa = (mantissa * mantissa) >> 31;
        log <<= 1;
        if mantissa >= 1 << 32 {
            mantissa >>= 1;
            log |= 1;
        }
    }
    log
}

#[cfg(test)]
mod tests {
    use super::*;

    fn paper(alpha: u32) -> SwimConfig {
        let config = SwimConfig::new("a", ([10, 0, 0, 1], 1).into()).with_paper_times();
        SwimConfig { suspicion_multiplier: alpha, ..config }
    }

    #[test]
    fn logarithms_are_right_to_four_digits() {
        for n in [1_u32, 2, 3, 4, 7, 10, 128, 1000, 4096] {
            let exact = f64::from(n).log2();
            assert!((log2(n) as f64 / 65536.0 - exact).abs() < 1e-4, "{n}");
        }
    }

    #[test]
    fn a_suspicion_gets_shorter_with_each_confirmation_as_in_the_paper() {
        let limits = SuspicionBounds::new(&paper(5), 128);
        let seconds: Vec<f64> = (0..=4).map(|c| limits.timeout(c).as_secs_f64()).collect();
        let least = 5.0 * 128_f64.log10();
        for (c, is) in seconds.iter().enumerate() {
            let part = ((c.min(3) + 1) as f64).log2() / 2.0;
            let want = (6.0 * least - 5.0 * least * part).max(least);
            assert!((is - want).abs() < 0.01, "{c}: {is} instead of {want}");
        }
    }

    #[test]
    fn two_members_wait_the_shortest_time_since_nobody_can_confirm() {
        assert_eq!(SuspicionBounds::new(&paper(3), 2).timeout(0), Duration::from_secs(3));
    }

    #[test]
    fn an_accuser_counts_once_and_a_sign_of_life_a_bounded_number_of_times() {
        let limits = SuspicionBounds::new(&paper(3), 128);
        let mut suspicion = Suspicion::new(Instant::ZERO, GossipId(1), &limits);
        assert!(!suspicion.confirm(GossipId(1), &limits));
        assert!(suspicion.confirm(GossipId(2), &limits) && !suspicion.confirm(GossipId(2), &limits));
        assert!(suspicion.confirm(GossipId(3), &limits) && suspicion.confirm(GossipId(4), &limits));
        assert!(!suspicion.confirm(GossipId(5), &limits), "three confirmations are all that count");
        assert_eq!(suspicion.deadline, Instant::ZERO + limits.timeout(3));
        let timer_restarts = (0..100).filter(|_| suspicion.restart_timer(Instant::ZERO, &limits)).count();
        assert_eq!(timer_restarts, 10);
    }
}
