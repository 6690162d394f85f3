//! Builds the response to an admin request that changes several topics or resources. An invalid change gets its error
//! at once. The valid changes go to the control core, and its reply supplies their results.
//!
//! This module is pure and runs on the shard core that has the client's connection.

use std::collections::BTreeMap;

use super::errors::ErrorCode;
use super::messages::admin::{CreatableTopicResult, CreatePartitionsTopicResult, DeletableTopicResult};
use super::messages::cluster::AlterConfigsResourceResponse;
use super::messages::quotas::AlteredEntryData;
use super::messages::security::{AclCreationResult, AlterUserScramCredentialsResult, DeleteAclsFilterResult};
use super::request::{Header, Kafka};
use highwater_metadata::request::{Refusal, Why};

/// The part of a response that is about one topic, partition or resource.
pub(super) trait Element {
    /// Returns mutable references to this element's error code and error message.
    fn error(&mut self) -> (&mut i16, &mut Option<String>);
}

macro_rules! elements {
    ($($element:ident,)*) => {$(
        impl Element for $element {
            fn error(&mut self) -> (&mut i16, &mut Option<String>) {
                (&mut self.error_code, &mut self.error_message)
            }
        }
    )*};
}

elements! {
    AclCreationResult,
    DeleteAclsFilterResult,
    AlterUserScramCredentialsResult,
    AlteredEntryData,
    CreatableTopicResult,
    DeletableTopicResult,
    CreatePartitionsTopicResult,
    AlterConfigsResourceResponse,
}

/// An unfinished response, with one element for each topic or
/// resource. Elements are filled in as their results become known.
#[derive(Debug)]
pub(super) struct Asking<E> {
    elements: Vec<E>,
    /// Indices of the `elements` that still wait for a result, in the order in which the control core returns the
    /// results.
    asked: Vec<usize>,
}

impl<E: Element> Asking<E> {
    pub fn new() -> Self {
        Self { elements: Vec::new(), asked: Vec::new() }
    }

    /// Adds `element` to the response, and appends its requested change (`question`) to the list for the control core
    /// (`questions`). If `question` is an error or the client is over its mutation quota, `element` gets an error and
    /// nothing is appended.
    pub fn put<Q>(
        &mut self,
        kafka: &mut Kafka,
        header: &Header,
        mut element: E,
        question: Result<Q, Refusal>,
        questions: &mut Vec<Q>,
    ) {
        match question {
            Ok(_) if header.is_over_quota => {
                *element.error().0 = kafka.error_code(header, ErrorCode::ThrottlingQuotaExceeded);
            }
            Ok(question) => {
                questions.push(question);
                self.asked.push(self.elements.len());
            }
            Err(refusal) => refuse(kafka, header, &mut element, refusal),
        }
        self.elements.push(element);
    }

    /// Adds a response element that needs no result from the control core.
    pub fn put_known(&mut self, element: E) {
        self.elements.push(element);
    }

    /// Completes the response's elements, one per topic or resource, and returns them all. `results` holds the control
    /// core's result for each pending element. `done` writes a successful result into its element.
    pub fn fill<T>(
        mut self,
        kafka: &mut Kafka,
        header: &Header,
        results: Vec<Result<T, Refusal>>,
        mut done: impl FnMut(&Kafka, &mut E, T),
    ) -> Vec<E> {
        assert_eq!(self.asked.len(), results.len(), "one result for each topic or resource");
        for (at, result) in self.asked.into_iter().zip(results) {
            let element = &mut self.elements[at];
            match result {
                Ok(result) => done(kafka, element, result),
                Err(refusal) => refuse(kafka, header, element, refusal),
            }
        }
        self.elements
    }

    /// Returns the elements of a response that needs no reply from the control core. No element may be pending.
    pub fn known(self) -> Vec<E> {
        assert!(self.asked.is_empty(), "what was asked is filled in by its answer");
        self.elements
    }
}

fn refuse(kafka: &mut Kafka, header: &Header, element: &mut impl Element, refusal: Refusal) {
    let (error_code, error_message) = element.error();
    (*error_code, *error_message) = kafka.refuse(header, refusal);
}

/// Returns an `InvalidRequest` refusal with `words` as its message.
pub(super) fn invalid(words: impl Into<String>) -> Refusal {
    Refusal::new(Why::InvalidRequest, words)
}

/// Counts how often each name occurs in a request. Kafka refuses a topic that a request names more than once, because
/// it cannot tell which of the requested changes to apply.
pub(super) fn counted<K: Ord>(names: impl Iterator<Item = K>) -> BTreeMap<K, usize> {
    let mut counts = BTreeMap::new();
    for name in names {
        *counts.entry(name).or_default() += 1;
    }
    counts
}
