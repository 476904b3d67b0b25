#!/bin/bash
# grid_engine.sh ROOT COMMAND...: run COMMAND beside a private Grid Engine of one host, with 8 slots.
#
# ROOT is / if Debian's gridengine-common, -client, -exec, -master and libjemalloc2 are installed. Installing them pulls
# in a mail server; instead, unpack them (apt-get download, dpkg -x) and set HETURUN_TEST_GRID_ENGINE to that directory.
# The daemons have their own network, mounts and process ids, and end with COMMAND.
set -eu
if [ $$ != 1 ]; then
    scratch=$(mktemp -d)
    trap 'rmdir "$scratch"' EXIT
    unshare --net --uts --mount --pid --fork --kill-child --mount-proc bash "$0" "$scratch" "$@"
    exit
fi
scratch=$1 root=$2
shift 2

mount -t tmpfs tmpfs $scratch
mkdir $scratch/upper $scratch/work
if [ "$root" = / ]; then var=/var; else
    mount -t overlay overlay -o "lowerdir=$root/usr:/usr" /usr
    var=$root/var:/var
fi
mount -t overlay overlay -o "lowerdir=$var,upperdir=$scratch/upper,workdir=$scratch/work" /var
hostname grid
ip link set lo up
ip addr add 10.77.8.1/32 dev lo
printf '127.0.0.1 localhost\n10.77.8.1 grid\n' >$scratch/hosts
mount --bind $scratch/hosts /etc/hosts

export SGE_ROOT=/var/lib/gridengine SGE_CELL=default SGE_QMASTER_PORT=6444 SGE_EXECD_PORT=6445
common=$SGE_ROOT/default/common share=/usr/share/gridengine spool=/var/spool/gridengine
rm -rf $SGE_ROOT/default $spool  # only in the overlay
mkdir -p $common $spool/{spooldb,qmaster,execd}
sed 's/^admin_user.*/admin_user none/' $share/default-bootstrap >$common/bootstrap
echo grid >$common/act_qmaster
sed -E 's/^(min_[ug]id).*/\1 0/' $share/default-configuration >$scratch/configuration
mount --bind $scratch/configuration $share/default-configuration
$share/scripts/init_cluster $SGE_ROOT default $spool/spooldb root
/usr/lib/gridengine/sge_qmaster
for _ in $(seq 60); do qconf -as grid && break; sleep 1; done
/usr/lib/gridengine/sge_execd

# qconf takes changes from an editor, and notices them by the file's time.
printf '#!/bin/sh\nsed -i -E "$EDIT" "$1"; touch -d "+1 minute" "$1"\n' >$scratch/editor
chmod +x $scratch/editor
configure() {
    local option=$1 script=
    shift
    for setting; do script+="s/^${setting%% *} .*/$setting/;"; done
    EDITOR=$scratch/editor EDIT=$script qconf $option
}
configure -msconf 'schedule_interval 0:0:1'
configure '-ap local.pe' 'slots 8' 'allocation_rule $fill_up'
configure '-aq all.q' 'hostlist grid' 'slots 8' 'load_thresholds NONE' 'pe_list local.pe'
"$@"
