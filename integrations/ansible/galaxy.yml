namespace: lucos
name: luc
version: 1.0.0
readme: README.md
authors: [LUC OS]
description: An inventory of the VMs of LUC OS, and a module that applies a VE file
license: [Apache-2.0]
