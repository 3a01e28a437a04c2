//! Disks that are full, damaged, wiped or lose power.

mod damage;
mod full_disk;
mod power_loss;
mod slow;
mod wiped;
