# Tiered storage.

install_minio() {
  [ -x "$target/minio/bin/minio" ] || from_conda "$target/minio" minio-server
}

# With a real S3 server on loopback.
bucket() {
  install_minio
  build
  script 1800 tiering/bucket.py "$built/highwater" "$target/minio/bin/minio"
}

# A mock of a bucket in trouble, also with an earlier release.
bucket_faults() {
  release_before af744654
  build
  script 3600 tiering/bucket_faults.py "$built/highwater" all \
    --from "$released/af744654/highwater"
}

# Emulators of Azure and Google, and MinIO with Object Lock and TLS.
bucket_stores() {
  local emulators=$target/emulators
  need curl curl
  install_minio
  [ -x "$emulators/node_modules/.bin/azurite-blob" ] || npm install --prefix "$emulators" azurite@3.35.0
  [ -x "$emulators/bin/fake-gcs-server" ] || GOBIN=$emulators/bin go install github.com/fsouza/fake-gcs-server@v1.56.1
  build
  PATH=$PATH:$emulators/bin:$emulators/node_modules/.bin:$target/minio/bin \
    script 1800 tiering/bucket_stores.py "$built/highwater"
}
