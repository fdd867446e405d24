# Usage: attach|detach ENDPOINT NETWORK...
# Attaches or detaches a temporary endpoint. Attaching first removes what an interrupted run left.
set -e
action=$1 endpoint=$2 namespace=$2
shift 2

if [ -e "/run/netns/$namespace" ]; then
    for network; do
        overlay network disconnect --force "$network" "$endpoint"
    done
    ip netns delete "$namespace"
fi
[ "$action" = attach ] || exit 0

ip netns add "$namespace"
number=0
for network; do
    overlay endpoint attach "$network" --managed --netns "$namespace" --name "$endpoint" --interface "eth$number"
    number=$((number + 1))
done
