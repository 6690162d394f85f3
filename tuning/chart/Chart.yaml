apiVersion: v2
name: highwater
description: A replicated log that speaks Kafka's protocol
version: 0.1.8
appVersion: 0.1.8
kubeVersion: ">=1.28.0-0"
