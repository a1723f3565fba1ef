# Values for the kube-prometheus-stack chart. Trireme has no pods for these components, so their metrics are scraped from
# the servers and nodes, under the job names that the chart's rules and dashboards expect. The DNS dashboard uses the
# metrics of the job `kubelet`.
kubeEtcd: &noPods {service: {enabled: false}, serviceMonitor: {enabled: false}}
kubeScheduler: *noPods
kubeControllerManager: *noPods
kubeProxy: *noPods
coreDns: *noPods
prometheus:
  prometheusSpec:
    additionalScrapeConfigs:
    - &servers
      job_name: kube-etcd
      metric_relabel_configs: [{source_labels: [__name__], regex: "(etcd|process)_.*", action: keep}]
      scheme: https
      authorization: {credentials_file: /var/run/secrets/kubernetes.io/serviceaccount/token}
      tls_config: {ca_file: /var/run/secrets/kubernetes.io/serviceaccount/ca.crt}
      kubernetes_sd_configs: [{role: endpoints, namespaces: {names: [default]}}]
      relabel_configs: [{source_labels: [__meta_kubernetes_service_name], regex: kubernetes, action: keep}]
    - <<: *servers
      job_name: kube-scheduler
      metric_relabel_configs: [{source_labels: [__name__], regex: "(scheduler|rest_client|process)_.*", action: keep}]
    - <<: *servers
      job_name: kube-controller-manager
      metric_relabel_configs: [{source_labels: [__name__], regex: "(workqueue|rest_client|process)_.*", action: keep}]
    - <<: *servers
      job_name: kube-proxy
      metric_relabel_configs: [{source_labels: [__name__], regex: "(kubeproxy|rest_client|process)_.*", action: keep}]
      kubernetes_sd_configs: [{role: node}]
      relabel_configs: []
