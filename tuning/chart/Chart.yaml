apiVersion: v2
name: highwater
description: A replicated log that speaks Kafka's protocol
version: 0.1.7
appVersion: 0.1.7
kubeVersion: ">=1.28.0-0"
