apiVersion: v2
name: dagmar
description: A Dagmar cluster of three coordinators and pools of workers
type: application
version: 0.2.0-rc.3
appVersion: 0.2.0-rc.3
kubeVersion: ">=1.29.0-0"
keywords: [workflow, pipeline, orchestration]
