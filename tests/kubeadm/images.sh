# shellcheck shell=bash
# The images of the nodes, which reach no registry.

# derive_image NAME PROGRAM ENTRYPOINT: the base image with one more program and its libraries, under the name of the image.
derive_image() {
    local container library
    container=$(buildah from --pull-never "$BASE_IMAGE")
    buildah copy --quiet "$container" "$2" "/usr/bin/$1"
    for library in $(ldd "$2" | grep -oP '=> \K/\S+'); do
        buildah copy --quiet "$container" "$library" "$library"
    done
    buildah config --entrypoint "$3" "$container"
    buildah commit --quiet --rm "$container" "$1"
}

derive_image etcd "$ETCD" '["etcd"]'
derive_image sleep /usr/bin/sleep '["sleep", "infinity"]'
for image in castd etcd sleep; do
    buildah push --quiet $image "docker-archive:$SCRATCH/$image.tar:localhost/$image:latest"
done

# load_image NODE IMAGE NAME...
load_image() {
    on "$1" ctr -n k8s.io images import - <"$SCRATCH/$2.tar"
    on "$1" ctr -n k8s.io images tag "localhost/$2:latest" "${@:3}"
}

# One small image stands in for all components of Kubernetes. kubeadm.yaml mounts their programs.
load_images() {
    load_image "$1" castd registry.example.com/castd/etcd:3.7.1-{0,1}
    load_image "$1" etcd localhost/k8s/etcd:3.6.5-0
    load_image "$1" sleep localhost/k8s/{pause:3.10.1,kube-{apiserver,controller-manager,scheduler}:v1.34.{2,3}}
}
