# The rpm. build.sh prepares its files and scripts, and defines the macros that start with weave_.

# The files stay as they are, and the package does not depend on the builder's name or clock.
%global debug_package %{nil}
%global __os_install_post %{nil}
%global _build_id_links none
%global _buildhost weave
%global use_source_date_epoch_as_buildtime 1
%global clamp_mtime_to_source_date_epoch 1

Name: weave
Version: %{weave_version}
Release: 1
Summary: %{weave_summary}
License: Apache-2.0
AutoReqProv: no
Requires: libc.so.6(GLIBC_%{weave_glibc})(64bit), libgcc_s.so.1()(64bit)
Requires(post,postun): coreutils
Recommends: iptables
Suggests: containernetworking-plugins

%description
%{weave_description}

%install
mkdir -p %{buildroot}
cp -a %{_topdir}/root/usr %{buildroot}/

%post -f %{_topdir}/post

%preun -f %{_topdir}/preun

%postun -f %{_topdir}/postun

%files
%defattr(-,root,root,-)
/usr/bin/*
/usr/lib/systemd/system/*
/usr/share/bash-completion/completions/weave
/usr/share/containers/systemd/*.d
/usr/share/fish/vendor_completions.d/weave.fish
/usr/share/zsh/site-functions/_weave
/usr/share/weave
%doc /usr/share/doc/weave
%doc /usr/share/man/man1/*
%license /usr/share/licenses/weave
