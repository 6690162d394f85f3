//! Runs the shard's [`Host`], and carries out its outputs.

use std::collections::VecDeque;

use super::{Output, Shard, ShardStopStage, ShardTimer};
use crate::front::Front;
use crate::handoff::Mail;
use crate::host::{Host, HostContext, HostInput, HostOutput};
use crate::mail::{Answer, PartitionError, ShardMail, ToControl};
use crate::time::Instant;

/// A host that has the metadata and the control core of the protocol `F`.
pub type BoxedHost<F> = Box<dyn Host<<F as Front>::View, <F as Front>::Request, <F as Front>::Reply>>;

pub(super) struct HostRunner<F: Front> {
    host: Option<BoxedHost<F>>,
    /// An output can be a call to the same host. One queue keeps the order of both inputs' outputs.
    outputs: VecDeque<HostOutput<F::Request>>,
    pub lease_until: Option<Instant>,
}

impl<F: Front> HostRunner<F> {
    pub fn new(host: Option<BoxedHost<F>>) -> Self {
        Self { host, outputs: VecDeque::new(), lease_until: None }
    }

    pub fn is_handing_over(&self) -> bool {
        self.host.as_ref().is_some_and(|host| host.is_handing_over())
    }
}

impl<F: Front> Shard<F> {
    pub(super) fn notify_host(&mut self, input: HostInput<F::Reply>) {
        let (Some(host), Some(view)) = (&mut self.hosting.host, &self.view) else {
            if let HostInput::Call(from, ..) = input {
                self.replicas.answer(from, Answer::Called(Err(PartitionError::NotOwned)));
            }
            return;
        };
        let now = self.replicas.now;
        let is_serving = self.clients.is_ready && self.stop == ShardStopStage::No;
        let may_lead = self.hosting.lease_until.is_none_or(|until| until > now);
        host.handle(&HostContext { now, view, is_serving, may_lead }, input, &mut self.hosting.outputs);
        while let Some(output) = self.hosting.outputs.pop_front() {
            self.on_host_output(output);
        }
    }

    fn on_host_output(&mut self, output: HostOutput<F::Request>) {
        match output {
            HostOutput::Submit(guest, token, shard, partition, op) => {
                self.submit(guest.address(), shard, partition, token, op)
            }
            HostOutput::Ask(guest, token, request) => {
                self.outputs.push_back(Output::Control(ToControl::Request {
                    conn: guest.address(),
                    token,
                    request,
                }));
            }
            HostOutput::SetTimer(guest, token, at) => self.timers.set(ShardTimer::Guest(guest, token), at),
            HostOutput::SetTimerAtLatest(guest, token, at) => {
                self.timers.set_at_latest(ShardTimer::Guest(guest, token), at)
            }
            HostOutput::CancelTimer(guest, token) => self.timers.cancel(ShardTimer::Guest(guest, token)),
            HostOutput::Answer(to, answer) => self.replicas.answer(to, answer),
            HostOutput::HandOver(to, state) => self.mail(to, ShardMail::Handoff(Mail::Guests(state))),
        }
    }

    /// Ends the host while the connections are still open, so that its callers get their answers.
    pub(super) fn stop_host(&mut self) {
        self.notify_host(HostInput::Stop);
        self.hosting.host = None;
        self.deliver();
    }
}
