# Packages the tree that scripts/release/assemble.sh stages. The scriptlets translate RPM's arguments to dpkg's, and
# include the Debian maintainer scripts.

# The binaries are already stripped, and may be for another architecture.
%global __os_install_post %{nil}
%global debug_package %{nil}
%global _build_id_links none
%global _binary_payload w9.zstdio
# SHA-256, which hosts in FIPS mode require.
%global _binary_filedigest_algorithm 8

Name: trireme
Version: %{trireme_version}
Release: 1
Summary: Highly available, Kubernetes-compatible cluster system
License: Apache-2.0
Packager: %{getenv:MAINTAINER}
AutoReqProv: no
Requires: glibc >= %{glibc_version}
Requires: nftables
Requires(post): coreutils
Recommends: ca-certificates, e2fsprogs, iproute
Suggests: git-core, iscsi-initiator-utils, nfs-utils, openssh-clients, wireguard-tools

%description
Control plane, node agent and CLI. Servers replicate cluster state with Raft,
nodes run containers without a container daemon, and an Istio-compatible
service mesh is built in.

%install
mkdir -p %{buildroot}
cp -al %{staged_tree}/. %{buildroot}

%pre
%include packaging/preinst

%post
if [ "$1" -gt 1 ]; then set -- configure previous-version; else set -- configure; fi
%include packaging/postinst

%preun
if [ "$1" -eq 0 ]; then set -- remove; else set -- upgrade; fi
%include packaging/prerm

%postun
if [ "$1" -eq 0 ]; then set -- remove; else set -- upgrade; fi
%include packaging/postrm

%files
%defattr(-,root,root,-)
/etc/trireme
/usr/bin/*
/usr/lib/systemd/system/*
/usr/share/bash-completion/completions/*
/usr/share/fish/vendor_completions.d/*
/usr/share/zsh/site-functions/*
/usr/share/trireme
%doc /usr/share/doc/trireme
%doc /usr/share/man/man1/*
%license /usr/share/licenses/trireme
