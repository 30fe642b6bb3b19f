---
namespace: allhands
name: cluster
version: 0.2.0
readme: README.md
authors:
  - the allhands maintainers
description: A replicated allhands cluster on machines that you reach over SSH
license:
  - MIT
  - Apache-2.0
tags:
  - cloud
  - cluster
  - linux
  - parallel
build_ignore:
  - .ansible
  - tests
  - '*.tar.gz'
