//! The messages of SaslHandshake (key 17), DescribeAcls (29), CreateAcls (30), DeleteAcls (31), SaslAuthenticate (36),
//! DescribeUserScramCredentials (50) and AlterUserScramCredentials (51).

use bytes::Bytes;

use super::*;

messages! {
    struct SaslHandshakeRequest {
        mechanism: String;
    }

    struct SaslHandshakeResponse {
        error_code: i16;
        mechanisms: Vec<String>;
    }

    struct SaslAuthenticateRequest {
        auth_bytes: Bytes;
    }

    struct SaslAuthenticateResponse {
        error_code: i16;
        error_message: Option<String>;
        auth_bytes: Bytes;
        session_lifetime_ms: i64 [1..];
    }

    struct DescribeAclsRequest {
        resource_type_filter: i8;
        resource_name_filter: Option<String>;
        pattern_type_filter: i8;
        principal_filter: Option<String>;
        host_filter: Option<String>;
        operation: i8;
        permission_type: i8;
    }

    struct DescribeAclsResponse {
        throttle_time_ms: i32;
        error_code: i16;
        error_message: Option<String>;
        resources: Vec<DescribeAclsResource>;
    }

    struct DescribeAclsResource {
        resource_type: i8;
        resource_name: String;
        pattern_type: i8;
        acls: Vec<AclDescription>;
    }

    struct AclDescription {
        principal: String;
        host: String;
        operation: i8;
        permission_type: i8;
    }

    struct CreateAclsRequest {
        creations: Vec<AclCreation>;
    }

    struct AclCreation {
        resource_type: i8;
        resource_name: String;
        resource_pattern_type: i8;
        principal: String;
        host: String;
        operation: i8;
        permission_type: i8;
    }

    struct CreateAclsResponse {
        throttle_time_ms: i32;
        results: Vec<AclCreationResult>;
    }

    struct AclCreationResult {
        error_code: i16;
        error_message: Option<String>;
    }

    struct DeleteAclsRequest {
        filters: Vec<DeleteAclsFilter>;
    }

    struct DeleteAclsFilter {
        resource_type_filter: i8;
        resource_name_filter: Option<String>;
        pattern_type_filter: i8;
        principal_filter: Option<String>;
        host_filter: Option<String>;
        operation: i8;
        permission_type: i8;
    }

    struct DeleteAclsResponse {
        throttle_time_ms: i32;
        filter_results: Vec<DeleteAclsFilterResult>;
    }

    struct DeleteAclsFilterResult {
        error_code: i16;
        error_message: Option<String>;
        matching_acls: Vec<DeleteAclsMatchingAcl>;
    }

    struct DeleteAclsMatchingAcl {
        error_code: i16;
        error_message: Option<String>;
        resource_type: i8;
        resource_name: String;
        pattern_type: i8;
        principal: String;
        host: String;
        operation: i8;
        permission_type: i8;
    }

    struct DescribeUserScramCredentialsRequest {
        users: Option<Vec<UserName>>;
    }

    struct UserName {
        name: String;
    }

    struct DescribeUserScramCredentialsResponse {
        throttle_time_ms: i32;
        error_code: i16;
        error_message: Option<String>;
        results: Vec<DescribeUserScramCredentialsResult>;
    }

    struct DescribeUserScramCredentialsResult {
        user: String;
        error_code: i16;
        error_message: Option<String>;
        credential_infos: Vec<CredentialInfo>;
    }

    struct CredentialInfo {
        mechanism: i8;
        iterations: i32;
    }

    struct AlterUserScramCredentialsRequest {
        deletions: Vec<ScramCredentialDeletion>;
        upsertions: Vec<ScramCredentialUpsertion>;
    }

    struct ScramCredentialDeletion {
        name: String;
        mechanism: i8;
    }

    struct ScramCredentialUpsertion {
        name: String;
        mechanism: i8;
        iterations: i32;
        salt: Bytes;
        salted_password: Bytes;
    }

    struct AlterUserScramCredentialsResponse {
        throttle_time_ms: i32;
        results: Vec<AlterUserScramCredentialsResult>;
    }

    struct AlterUserScramCredentialsResult {
        user: String;
        error_code: i16;
        error_message: Option<String>;
    }
}

calls! {
    SaslHandshake: SaslHandshakeRequest => SaslHandshakeResponse;
    SaslAuthenticate: SaslAuthenticateRequest => SaslAuthenticateResponse;
    DescribeAcls: DescribeAclsRequest => DescribeAclsResponse;
    CreateAcls: CreateAclsRequest => CreateAclsResponse;
    DeleteAcls: DeleteAclsRequest => DeleteAclsResponse;
    DescribeUserScramCredentials: DescribeUserScramCredentialsRequest => DescribeUserScramCredentialsResponse;
    AlterUserScramCredentials: AlterUserScramCredentialsRequest => AlterUserScramCredentialsResponse;
}
