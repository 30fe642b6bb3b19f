apiVersion: v2
name: allhands
description: Run Python and Rust functions on every core of every machine
version: 0.2.0
appVersion: 0.2.0
# Pods of a StatefulSet learn their number from a label.
kubeVersion: ">=1.28.0-0"
