//! DescribeClientQuotas (key 48) and AlterClientQuotas (49).

use super::*;

messages! {
    struct DescribeClientQuotasRequest {
        components: Vec<ComponentData>;
        strict: bool;
    }

    struct ComponentData {
        entity_type: String;
        match_type: i8;
        r#match: Option<String>;
    }

    struct DescribeClientQuotasResponse {
        throttle_time_ms: i32;
        error_code: i16;
        error_message: Option<String>;
        entries: Option<Vec<EntryData>>;
    }

    struct EntryData {
        entity: Vec<EntityData>;
        values: Vec<ValueData>;
    }

    struct EntityData {
        entity_type: String;
        entity_name: Option<String>;
    }

    struct ValueData {
        key: String;
        value: f64;
    }

    struct AlterClientQuotasRequest {
        entries: Vec<RequestedEntryData>;
        validate_only: bool;
    }

    struct RequestedEntryData {
        entity: Vec<EntityData>;
        ops: Vec<OpData>;
    }

    struct OpData {
        key: String;
        value: f64;
        remove: bool;
    }

    struct AlterClientQuotasResponse {
        throttle_time_ms: i32;
        entries: Vec<AlteredEntryData>;
    }

    struct AlteredEntryData {
        error_code: i16;
        error_message: Option<String>;
        entity: Vec<EntityData>;
    }
}

calls! {
    DescribeClientQuotas: DescribeClientQuotasRequest => DescribeClientQuotasResponse;
    AlterClientQuotas: AlterClientQuotasRequest => AlterClientQuotasResponse;
}
