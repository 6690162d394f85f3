//! Builds the response to an admin request that changes several topics or resources.
//!
//! Invalid changes fail at once. Valid changes wait for results from the control core, which is the thread that manages
//! the metadata.
//!
//! This module is pure and runs on the thread that serves the client's connection.

use std::collections::BTreeMap;

use super::errors::ErrorCode;
use super::messages::admin::{CreatableTopicResult, CreatePartitionsTopicResult, DeletableTopicResult};
use super::messages::cluster::AlterConfigsResourceResponse;
use super::messages::quotas::AlteredEntryData;
use super::messages::security::{AclCreationResult, AlterUserScramCredentialsResult, DeleteAclsFilterResult};
use super::request::{Kafka, RequestContext};
use highwater_metadata::request::{Refusal, Why};

/// The part of a response that is about one topic, partition or resource.
pub(super) trait ResponseElement {
    /// Returns mutable references to this element's error code and error message.
    fn error(&mut self) -> (&mut i16, &mut Option<String>);
}

macro_rules! elements {
    ($($element:ident,)*) => {$(
        impl ResponseElement for $element {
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
pub(super) struct PartialResponse<E> {
    elements: Vec<E>,
    /// Indexes of the `elements` that still await a result. The n-th result belongs to the n-th index.
    asked: Vec<usize>,
}

impl<E: ResponseElement> PartialResponse<E> {
    pub fn new() -> Self {
        Self { elements: Vec::new(), asked: Vec::new() }
    }

    /// Adds the response entry for one topic or resource.
    ///
    /// `question` is the result of validating the requested change:
    ///
    /// - `Ok`: the change is appended to `questions`, for the caller to submit.
    /// - `Err`: the entry gets the error.
    ///
    /// If the client is over its mutation quota, a valid change is dropped and the entry gets a throttling error.
    pub fn put<Q>(
        &mut self,
        kafka: &mut Kafka,
        header: &RequestContext,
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
    pub fn push_resolved(&mut self, element: E) {
        self.elements.push(element);
    }

    /// Fills in the results of the submitted changes, and returns all entries of the response.
    ///
    /// - `results` has one result per submitted change, in order.
    /// - `done` copies a successful result into its response entry.
    pub fn fill<T>(
        mut self,
        kafka: &mut Kafka,
        header: &RequestContext,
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

    /// Returns the response's entries, one per topic or resource. Use this method only if no change was sent to the
    /// control core, so that every entry is already complete.
    pub fn known(self) -> Vec<E> {
        assert!(self.asked.is_empty(), "what was asked is filled in by its answer");
        self.elements
    }
}

fn refuse(kafka: &mut Kafka, header: &RequestContext, element: &mut impl ResponseElement, refusal: Refusal) {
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
