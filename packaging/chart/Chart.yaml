apiVersion: v2
name: swarmmq
description: A replicated message queue, encrypted from producer to consumer
type: application
version: 0.2.0
appVersion: "0.2.0"
