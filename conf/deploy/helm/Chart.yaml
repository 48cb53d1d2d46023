apiVersion: v2
name: pistage
description: Masters of Pistage, and an agent that runs their tasks as pods
version: 0.4.0
appVersion: 0.4.0
kubeVersion: ">=1.30.0-0"
