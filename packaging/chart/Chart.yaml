apiVersion: v2
name: towline
description: A fleet of microVM sandboxes, with its control plane
type: application
version: 0.5.0
appVersion: 0.5.0
kubeVersion: ">=1.28.0-0"
