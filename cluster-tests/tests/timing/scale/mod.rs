//! Costs that only large clusters meet: 10,000 partitions, or a million offsets. Each test records its figures before it
//! asserts anything, so that a build that fails can still be compared.

mod leaderships;
mod offsets;
mod tail_cache;
