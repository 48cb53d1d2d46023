apiVersion: v2
name: pistage
description: Pistage masters, and an agent that runs tasks as pods
version: 0.8.0
appVersion: 0.8.0
kubeVersion: ">=1.30.0-0"
