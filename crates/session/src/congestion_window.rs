//! Limits how many bytes a producer has in flight to one shard, depending on how quickly the leader
//! responds.
//!
//! An overloaded leader answers everything late, and whole windows at once. More bytes in flight
//! than it needs to stay busy only lengthen its queue. So the queue stays in the producer, where it
//! affects no other client.
//!
//! Source: delay-based congestion control as in "TCP Vegas", Brakmo and others, 1994, with the slow
//! start of RFC 5681. Why growth is additive: "Analysis of the increase and decrease algorithms for
//! congestion avoidance", Chiu and Jain, 1989.

use std::time::Duration;

use swarmmq_protocol::{error::Code, time::Instant};

/// Sealed bytes in flight at the start: a few full frames.
const START_BYTES: usize = 1 << 20;
/// Lowest limit of sealed bytes in flight, however late the responses are.
const FLOOR_BYTES: usize = 32 << 10;
/// A response that takes longer than this shows that a queue has built up.
const LATE: Duration = Duration::from_millis(200);
/// Growth of the limit per round trip, after the first cut.
///
/// It is the same for all producers, whatever their limits, while cuts are proportional. The limits
/// of producers that share a leader therefore become equal.
const GROWTH_BYTES: usize = 32 << 10;

/// Limit and bytes in flight of one lane.
#[derive(Clone, Copy, Debug)]
pub(super) struct CongestionWindow {
    limit_bytes: usize,
    in_flight_bytes: usize,
    /// When the limit was last cut. `None`: never, so it still doubles every round trip.
    cut_at: Option<Instant>,
}

impl CongestionWindow {
    pub(super) fn new() -> Self {
        Self { limit_bytes: START_BYTES, in_flight_bytes: 0, cut_at: None }
    }

    /// Bytes that the next frame may carry. 0: send nothing now. The first message of a frame may
    /// exceed this.
    ///
    /// Waits until a quarter of the limit is free. Otherwise each response would trigger a tiny
    /// frame.
    pub(super) fn available_bytes(&self) -> usize {
        let is_full = self.in_flight_bytes > self.limit_bytes / 4 * 3;
        if is_full { 0 } else { self.limit_bytes - self.in_flight_bytes }
    }

    pub(super) fn on_send(&mut self, bytes: usize) {
        self.in_flight_bytes += bytes;
    }

    /// Records the response to a frame with `bytes` of messages, `response_time` after it was sent.
    ///
    /// * `refusal`: why its first message was refused.
    pub(super) fn on_response(
        &mut self,
        now: Instant,
        (bytes, response_time): (usize, Duration),
        refusal: Option<Code>,
    ) {
        let Self { limit_bytes, in_flight_bytes, cut_at } = *self;
        self.in_flight_bytes = in_flight_bytes.saturating_sub(bytes);
        let is_busy = refusal == Some(Code::Busy);
        if is_busy || response_time > LATE {
            // Frames sent before the last cut say nothing about the new limit.
            if cut_at.is_none_or(|at| now.since(at) >= response_time) {
                self.limit_bytes = match is_busy {
                    // The node may have so little memory left that only one message fits.
                    true => in_flight_bytes.min(limit_bytes) / 2 + 1,
                    false => (limit_bytes / 2).max(FLOOR_BYTES),
                };
                self.cut_at = Some(now);
            }
        // Only a limit that was nearly reached can have been too low. A gap would undo the cut for
        // the frame before it.
        } else if in_flight_bytes * 2 > limit_bytes && refusal != Some(Code::Gap) {
            let additive = (GROWTH_BYTES * bytes / limit_bytes).min(bytes);
            self.limit_bytes += if cut_at.is_none() { bytes } else { additive };
        }
    }

    /// Resets the bytes in flight after the connection is lost. They will be sent again.
    pub(super) fn reset(&mut self) {
        self.in_flight_bytes = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FRAME: usize = 64 << 10;

    /// Simulates a leader that processes `bytes_per_ms` and responds after `round_trip_ms` at the
    /// earliest. Returns the bytes in flight after `seconds`, and the longest response time in the
    /// second half.
    fn saturate(bytes_per_ms: usize, round_trip_ms: u64, seconds: u64) -> (usize, u64) {
        let mut window = CongestionWindow::new();
        let mut queue = std::collections::VecDeque::new();
        let (mut free_at, mut longest) = (0, 0);
        for ms in 0..seconds * 1000 {
            let now = Instant(ms * 1_000_000);
            while queue.front().is_some_and(|(_, done)| *done <= ms) {
                let (sent, _) = queue.pop_front().expect("looked at above");
                window.on_response(now, (FRAME, Duration::from_millis(ms - sent)), None);
                if ms > seconds * 500 {
                    longest = longest.max(ms - sent);
                }
            }
            while window.available_bytes() > 0 {
                window.on_send(FRAME);
                free_at = u64::max(free_at, ms) + (FRAME / bytes_per_ms) as u64;
                queue.push_back((ms, free_at + round_trip_ms));
            }
        }
        (window.in_flight_bytes, longest)
    }

    #[test]
    fn a_fast_leader_is_kept_busy() {
        let (in_flight, longest) = saturate(64 << 10, 5, 10);
        assert!(in_flight > (64 << 10) * 5, "{in_flight} bytes cover the round trip");
        assert!(longest <= 400, "{longest} ms");
    }

    #[test]
    fn a_slow_leader_gets_a_short_queue() {
        let (in_flight, longest) = saturate(1 << 10, 5, 60);
        assert!(in_flight <= 512 << 10, "{in_flight} bytes wait");
        assert!(longest <= 500, "{longest} ms");
    }

    /// Producers that start one after the other share a leader that processes 1 MiB in 100 ms.
    #[test]
    fn producers_that_share_a_leader_get_equal_shares() {
        let mut windows = [CongestionWindow::new(); 4];
        let (mut taken, mut free_at) = ([0usize; 4], 0);
        let mut queue = std::collections::VecDeque::new();
        for ms in 0..120_000u64 {
            while queue.front().is_some_and(|(_, _, done)| *done <= ms) {
                let (producer, sent, _) = queue.pop_front().expect("looked at above");
                let window: &mut CongestionWindow = &mut windows[producer];
                window.on_response(
                    Instant(ms * 1_000_000),
                    (FRAME, Duration::from_millis(ms - sent)),
                    None,
                );
                taken[producer] += usize::from(ms > 60_000);
            }
            for producer in (0..4).filter(|producer| ms >= *producer as u64 * 5_000) {
                if windows[producer].available_bytes() > 0 {
                    windows[producer].on_send(FRAME);
                    free_at = u64::max(free_at, ms) + 6;
                    queue.push_back((producer, ms, free_at + 5));
                }
            }
        }
        let (least, most) = (taken.iter().min().unwrap(), taken.iter().max().unwrap());
        assert!(most * 2 <= least * 3, "{taken:?}");
    }

    #[test]
    fn the_next_frame_waits_until_it_is_worth_sending() {
        let mut window = CongestionWindow::new();
        window.on_send(START_BYTES - 1);
        assert_eq!(window.available_bytes(), 0);
        window.on_response(Instant(0), (START_BYTES / 4, Duration::ZERO), None);
        assert!(window.available_bytes() >= START_BYTES / 4);
        window.on_send(START_BYTES * 4);
        assert_eq!(window.available_bytes(), 0, "one long message may exceed the limit");
        window.reset();
        assert!(window.available_bytes() >= START_BYTES);
    }

    #[test]
    fn the_gap_behind_a_frame_that_found_the_node_busy_does_not_undo_the_cut() {
        let mut window = CongestionWindow::new();
        window.on_send(4 * FRAME);
        window.on_response(Instant(0), (FRAME, Duration::ZERO), Some(Code::Busy));
        window.on_response(Instant(0), (3 * FRAME, Duration::ZERO), Some(Code::Gap));
        assert_eq!(window.available_bytes(), 2 * FRAME + 1);
    }

    #[test]
    fn late_responses_to_one_window_cut_the_limit_once() {
        let mut window = CongestionWindow::new();
        (0..4).for_each(|_| window.on_send(FRAME));
        for ms in 1000..1004 {
            window.on_response(Instant(ms * 1_000_000), (FRAME, Duration::from_millis(1000)), None);
        }
        assert_eq!(window.limit_bytes, START_BYTES / 2);
    }
}
