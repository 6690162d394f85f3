//! Defines the requests and responses of AlterConfigs (API key 33) and ListConfigResources (74).

use super::cluster::AlterConfigsResourceResponse;
use super::*;

messages! {
    struct AlterConfigsRequest {
        resources: Vec<AlterConfigsResource>;
        validate_only: bool;
    }

    struct AlterConfigsResource {
        resource_type: i8;
        resource_name: String;
        configs: Vec<AlterableConfig>;
    }

    struct AlterableConfig {
        name: String;
        value: Option<String>;
    }

    struct AlterConfigsResponse {
        throttle_time_ms: i32;
        responses: Vec<AlterConfigsResourceResponse>;
    }

    struct ListConfigResourcesRequest {
        resource_types: Vec<i8> [1..];
    }

    struct ListConfigResourcesResponse {
        throttle_time_ms: i32;
        error_code: i16;
        config_resources: Vec<ConfigResource>;
    }

    struct ConfigResource {
        resource_name: String;
        resource_type: i8 [1..] = 16;
    }
}

calls! {
    AlterConfigs: AlterConfigsRequest => AlterConfigsResponse;
    ListConfigResources: ListConfigResourcesRequest => ListConfigResourcesResponse;
}
