apiVersion: v2
name: dagmar
description: A Dagmar cluster of three coordinators and pools of workers
type: application
version: 0.1.0
appVersion: 0.1.0
kubeVersion: ">=1.29.0-0"
keywords: [workflow, pipeline, orchestration]
