//! Handles the events of the partition readers.

use quorate_gateway::PartitionReader;
use quorate_group::PartitionState;
use quorate_wire::ErrorInfo;

use super::Call;
use crate::subscribe::credit::Delivery;
use crate::subscribe::readers::{AssignmentKey, ReadEvent, StartOffset, resume_position};

impl Call {
    /// Handles a start offset, records, or the end of a partition's reader.
    pub(super) fn on_read(
        &mut self,
        assigned: Option<AssignmentKey>,
        event: ReadEvent,
    ) -> Result<(), ErrorInfo> {
        if self.end_session_if_expired() {
            return Ok(());
        }

        let Some(key) = assigned else {
            // An event without a partition comes from the lookup of the committed offsets.
            return match event {
                ReadEvent::Failed(error) => Err(error),
                _ => Ok(()),
            };
        };

        let (partition, id) = key;
        let state = self.member.state(&partition, id);
        let is_reading = state == Some(PartitionState::Reading);
        match event {
            ReadEvent::Started(reader, start) => self.on_started(key, start, *reader),
            ReadEvent::Records(response) if is_reading => self.queue_records(key, response),
            ReadEvent::Moved(reader, next, why) if is_reading => {
                let end = (next, None);
                let new_id = self.member.skip_to(&partition, end);
                self.queue_interrupted(&partition, &why, Some(next));
                if let Some(new_id) = new_id {
                    let assigned = (partition, new_id);
                    self.readers.read(assigned, *reader);
                    // Record the jump as a delivery that costs no credit. It is finished once the client has processed
                    // all earlier responses. Returning 0 bytes of credit finishes it now if there are none.
                    self.credit.spend(0, Delivery { assigned, end });
                    self.on_credit(0);
                }
            }
            // The partition has been revoked or reassigned in the meantime.
            _ if !is_reading && state != Some(PartitionState::Starting) => {}
            // If the partition is still assigned, it starts again after the next heartbeat response.
            ReadEvent::Unknown => self.lose(&[partition]),
            // The topic was deleted.
            ReadEvent::Failed(_) if self.caller.metadata().topic(partition.topic_id).is_none() => {
                self.lose(&[partition]);
            }
            ReadEvent::Failed(error) => self.on_read_error(key, is_reading, error),
            ReadEvent::Records(_) | ReadEvent::Moved(..) => {}
        }
        Ok(())
    }

    /// Starts reading a partition once its start offset is known.
    fn on_started(&mut self, assigned: AssignmentKey, start: StartOffset, reader: PartitionReader) {
        let (partition, id) = assigned;
        let image = self.caller.metadata();
        if let Some(topic) = image.topic(partition.topic_id)
            && (self.member).on_started(&partition, id, (start.offset, None), start.is_committed)
        {
            let name = topic.name.to_string();
            self.topic_ids.insert(name.clone(), partition.topic_id);
            self.topic_names.insert(partition.topic_id, name);
            self.queue_assigned(topic.name.to_string(), partition, start.offset);
            self.readers.read(assigned, reader);
        }
    }

    /// Handles a failed read. Restarts the reader if it can continue at another offset, and notifies the client either
    /// way. The member's other partitions are not affected.
    fn on_read_error(&mut self, assigned: AssignmentKey, is_reading: bool, error: ErrorInfo) {
        let (partition, _) = assigned;
        match resume_position(&error, self.options.start) {
            Some(start) if is_reading => {
                self.readers.restart_at(assigned, start, error);
            }
            _ => {
                self.readers.stop(&partition);
                self.queue_interrupted(&partition, &error, None);
            }
        }
    }
}
