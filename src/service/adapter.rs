//! Keeps the hidden methods of `Service` working that were released before the hooks in `builtin` existed.
//!
//! Each calls the private hook of the same name by default. The node calls the method and not the hook, so a program
//! that overrides, forwards or calls one of them behaves as it always did. Add no method here.

/// Expands to those methods, inside the trait.
macro_rules! released_hooks {
    () => {
        #[doc(hidden)]
        fn execute_now(&self, grant: &Grant, request: &Request, response: &mut Vec<u8>) -> Option<ExecutedNow> {
            self.builtin_hooks().fast_path?.execute_now(grant, request, response)
        }

        #[doc(hidden)]
        fn prefetch_keys(&self, keys: &mut dyn Iterator<Item = UpcomingKey<'_>>) {
            if let Some(hooks) = self.builtin_hooks().fast_path {
                hooks.prefetch_keys(keys);
            }
        }

        #[doc(hidden)]
        fn prefetch_changes(&self, bodies: &mut dyn Iterator<Item = (PartitionId, &[u8])>) {
            if let Some(hooks) = self.builtin_hooks().fast_path {
                hooks.prefetch_changes(bodies);
            }
        }

        #[doc(hidden)]
        fn local_api(&self) -> Option<&dyn std::any::Any> {
            self.builtin_hooks().fast_path?.local_api()
        }

        #[doc(hidden)]
        fn payload_for_older_owner(&self, payload: &[u8], error: &ServiceError) -> Option<Bytes> {
            self.builtin_hooks().fast_path?.payload_for_older_owner(payload, error)
        }

        #[doc(hidden)]
        fn is_builtin(&self) -> bool {
            self.builtin_hooks().fast_path.is_some()
        }

        #[doc(hidden)]
        fn labels(&self) -> Vec<String> {
            self.builtin_hooks().membership.map(|hooks| hooks.labels()).unwrap_or_default()
        }

        #[doc(hidden)]
        fn set_peer_labels(&self, labels: &std::collections::BTreeMap<String, $crate::types::NodeName>) {
            if let Some(hooks) = self.builtin_hooks().membership {
                hooks.set_peer_labels(labels);
            }
        }

        #[doc(hidden)]
        fn exclusive_kind(&self) -> Option<&'static str> {
            self.builtin_hooks().membership?.exclusive_kind()
        }

        #[doc(hidden)]
        fn is_flushing(&self) -> bool {
            self.builtin_hooks().membership.is_some_and(|hooks| hooks.is_flushing())
        }

        #[doc(hidden)]
        fn plain_operation(&self, request: &Request, headers: &[(String, String)]) -> Option<String> {
            self.builtin_hooks().plain_headers?.plain_operation(request, headers)
        }

        #[doc(hidden)]
        fn take_plain_headers(&self, response: &mut Bytes) -> Vec<(String, String)> {
            self.builtin_hooks().plain_headers.map(|hooks| hooks.take_plain_headers(response)).unwrap_or_default()
        }

        #[doc(hidden)]
        fn is_due_for_refresh(&self, partition: PartitionId, key: &[u8]) -> bool {
            self.builtin_hooks().replica_reads.is_some_and(|hooks| hooks.is_due_for_refresh(partition, key))
        }

        #[doc(hidden)]
        fn renewal_after_read(
            &self,
            partition: PartitionId,
            request: &Request,
            sliding_ttl: Duration,
        ) -> Option<(&'static str, Bytes)> {
            self.builtin_hooks().replica_reads?.renewal_after_read(partition, request, sliding_ttl)
        }

        #[doc(hidden)]
        fn use_after_read(&self, partition: PartitionId, request: &Request) -> Option<(&'static str, Bytes)> {
            self.builtin_hooks().replica_reads?.use_after_read(partition, request)
        }

        #[doc(hidden)]
        fn note_loaded(&self, partition: PartitionId, version: $crate::types::Version) {
            if let Some(hooks) = self.builtin_hooks().persistence {
                hooks.note_loaded(partition, version);
            }
        }

        #[doc(hidden)]
        fn usage_record(&self) -> Option<Vec<u8>> {
            self.builtin_hooks().persistence?.usage_record()
        }

        #[doc(hidden)]
        fn recall_usage(&self, record: Option<&[u8]>) {
            if let Some(hooks) = self.builtin_hooks().persistence {
                hooks.recall_usage(record);
            }
        }
    };
}

pub(super) use released_hooks;
