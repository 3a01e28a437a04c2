//! Decides where each frame goes in the file `journal`, which is used as a ring buffer (J3). This performs no I/O.

use std::collections::VecDeque;
use std::ops::Range;

use quorate_types::{Bug, is_injected};

pub(super) struct Ring {
    capacity: u64,
    file_len: u64,
    /// The positions of the frames that must not be overwritten, oldest first. Their numbers are consecutive.
    retained: VecDeque<Range<u64>>,
    next_number: u64,
    /// The oldest needed frame, according to the next frame.
    oldest_needed: u64,
    /// The oldest needed frame, according to the last frame.
    last_oldest_needed: u64,
}

impl Ring {
    pub(super) fn new(capacity: u64) -> Self {
        Self {
            capacity,
            file_len: 0,
            retained: VecDeque::new(),
            next_number: 1,
            oldest_needed: 1,
            last_oldest_needed: 1,
        }
    }

    pub(super) fn next_number(&self) -> u64 {
        self.next_number
    }

    pub(super) fn oldest_needed(&self) -> u64 {
        self.oldest_needed
    }

    /// The oldest frame that a start could replay, also if the last frame were damaged.
    pub(super) fn oldest_retained(&self) -> u64 {
        self.next_number - self.retained.len() as u64
    }

    pub(super) fn is_empty(&self) -> bool {
        self.retained.is_empty()
    }

    /// Makes the following frames say that those before `number` are not needed.
    pub(super) fn advance_oldest_needed(&mut self, number: u64) {
        self.oldest_needed = self.oldest_needed.max(number);
    }

    /// The position for the next frame, or `None` if there is no room. `may_grow` is asked before the file becomes
    /// longer by that many bytes.
    pub(super) fn place(&self, size: u64, may_grow: impl FnOnce(u64) -> bool) -> Option<u64> {
        let head = self.retained.back().map_or(0, |frame| frame.end);
        let tail = match self.retained.front() {
            Some(_) if is_injected(Bug::OverwriteNeeded) => None,
            oldest => oldest.map(|frame| frame.start),
        };
        let end = head + size;
        if let Some(tail) = tail
            && head <= tail
        {
            return (end <= tail).then_some(head);
        }

        if end <= self.file_len || (end <= self.capacity && may_grow(end - self.file_len)) {
            Some(head)
        } else {
            (size <= tail.unwrap_or(self.file_len)).then_some(0)
        }
    }

    /// Records that the next frame is durable at these positions.
    pub(super) fn on_written(&mut self, frame: Range<u64>) {
        self.file_len = self.file_len.max(frame.end);
        self.retained.push_back(frame);
        self.next_number += 1;

        // If this frame is damaged later, replay starts from the previous one and needs what that one says (J4).
        let mut oldest = std::mem::replace(&mut self.last_oldest_needed, self.oldest_needed);
        if is_injected(Bug::RetireEarly) {
            oldest = self.oldest_needed;
        }
        let obsolete = oldest.saturating_sub(self.oldest_retained());
        self.retained.drain(..obsolete as usize);
    }

    /// Forgets all frames, because the key has changed.
    pub(super) fn clear(&mut self) {
        self.retained.clear();
        self.oldest_needed = self.next_number;
        self.last_oldest_needed = self.next_number;
    }
}
