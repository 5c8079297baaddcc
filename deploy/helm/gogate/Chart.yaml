apiVersion: v2
name: gogate
description: An API gateway that is its own cluster
type: application
# Both are the version of the workspace: .ci/helm holds them equal.
version: 0.6.0
appVersion: 0.6.0
# From here on, the volumes of pods that a scale-down removes are deleted by default.
kubeVersion: ">=1.27.0-0"
