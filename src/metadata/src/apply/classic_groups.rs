//! Changes classic groups (M23), and converts them to server-side assignment (G9).

use std::sync::Arc;

use imbl::OrdMap;
use quorate_types::{Bug, ErrorCode, GroupEpoch, is_injected};

use crate::apply::PendingImage;
use crate::apply::groups::bump_epoch;
use crate::command::group::{ClassicChange, MemberChange};
use crate::image::classic_members::ClassicMembers;
use crate::image::group::{ConsumerMembers, Group, GroupMembers, Member, Owned};

impl PendingImage<'_> {
    /// Applies a change to a classic group. Only a new generation and a conversion bump the group epoch.
    pub(super) fn change_classic(
        &self,
        group: &mut Group,
        change: &ClassicChange,
    ) -> Result<(), ErrorCode> {
        match change {
            ClassicChange::Generation(generation) => {
                if !group.members.is_empty() && group.members.classic().is_none() {
                    return Err(ErrorCode::InconsistentGroupProtocol);
                }
                group.members = GroupMembers::Classic(generation.clone().into());
                group.is_queue = false;
                group.awaited_topics.clear();
                bump_epoch(group)
            }
            ClassicChange::Assignments(assignments) => classic_mut(group)?.assign(assignments),
            ClassicChange::Replacement {
                previous_member,
                member,
                profile,
            } => classic_mut(group)?.replace(previous_member, member, profile),
            ClassicChange::Conversion(changes) => {
                let generation = group.epoch;
                let members = self.convert(classic_mut(group)?, generation, changes)?;
                group.members = GroupMembers::Consumer(members);
                bump_epoch(group)
            }
        }
    }

    /// Builds the members of a converted group. They keep the generation as their epoch, so their commits stay valid.
    fn convert(
        &self,
        classic: &ClassicMembers,
        generation: GroupEpoch,
        changes: &[MemberChange],
    ) -> Result<ConsumerMembers, ErrorCode> {
        // The group's version does not change when a static member is replaced, so the members must be compared.
        let ids = changes.iter().map(|change| &change.member);
        if !classic.is_assigned || !ids.eq(classic.members.keys()) {
            return Err(ErrorCode::StaleGroupEpoch);
        }

        let assigned_epoch = if is_injected(Bug::ConversionRenewsSince) {
            generation.next()
        } else {
            generation
        };
        let mut members = ConsumerMembers::default();
        for change in changes {
            let assigned = change.assign.iter().map(|partition| (*partition, false));
            let revoked = change.revoke.iter().map(|partition| (*partition, true));
            let mut owned = OrdMap::new();
            for (partition, revoking) in assigned.chain(revoked) {
                // The topic has been deleted since the proposal. The member may be reading a new one with the same name.
                if self.image.partition(&partition).is_none() {
                    return Err(ErrorCode::StaleGroupEpoch);
                }
                let former_owner = members.owners.insert(partition, change.member.clone());
                if former_owner.is_some() {
                    return Err(ErrorCode::InvalidRequest);
                }
                owned.insert(
                    partition,
                    Owned {
                        assigned_epoch,
                        revoking,
                    },
                );
            }

            let member = Member {
                epoch: assigned_epoch,
                known_epoch: assigned_epoch,
                profile: change.profile.clone().ok_or(ErrorCode::InvalidRequest)?,
                subscribed_at: self.at.index,
                owned,
            };
            let id = change.member.clone();
            members.members.insert(id, Arc::new(member));
        }
        Ok(members)
    }
}

fn classic_mut(group: &mut Group) -> Result<&mut ClassicMembers, ErrorCode> {
    match &mut group.members {
        GroupMembers::Classic(members) => Ok(members),
        GroupMembers::Consumer(_) => Err(ErrorCode::InconsistentGroupProtocol),
    }
}
