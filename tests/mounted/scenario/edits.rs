//! Everyday edits on all devices. They do not wait for sync, and use few names, so they conflict.

use super::files::below;
use super::world::{PRIVATE, SHAREABLE, TEAM, World, owners_mount};
use anyhow::Result;
use std::io::ErrorKind::{AlreadyExists, DirectoryNotEmpty, NotFound};
use std::path::Path;
use std::time::Duration;
use std::{fs, io, thread};

const EDITS: usize = 10;
const DIRS: [&str; 3] = ["drafts", "final", "old"];
const NAMES: [&str; 3] = ["letter", "list", "table"];

pub fn burst(world: &mut World) -> Result<()> {
    // Gives a restore or a purge of the wrong tree something to destroy.
    let private = Path::new(*world.rng.pick(&PRIVATE));
    world.write(owners_mount(private), &private.join("notes"), 100)?;
    for _ in 0..EDITS {
        if let Err(error) = edit(world) {
            // Another device was faster.
            let kind = error.downcast_ref().map(io::Error::kind);
            anyhow::ensure!(matches!(kind, Some(NotFound | AlreadyExists | DirectoryNotEmpty)), error);
        }
        thread::sleep(Duration::from_millis(*world.rng.pick(&[0, 0, 20, 100])));
    }
    Ok(())
}

/// Draws the same count of numbers whatever files exist, so that timing does not change later choices.
fn edit(world: &mut World) -> Result<()> {
    let area = Path::new(*world.rng.pick(&[SHAREABLE[0], SHAREABLE[1], TEAM]));
    let devices = world.devices_with(area);
    let [id, other] = [(); 2].map(|()| *world.rng.pick(&devices));
    let [dir, new_dir] = [(); 2].map(|()| area.join(world.rng.pick(&DIRS)));
    let new = dir.join(world.rng.pick(&NAMES));
    let mut existing = Vec::from_iter(below(&world.files, area).into_keys().chain([new.clone()]));
    existing.retain(|path| !path.ends_with(".kfsignore"));
    let (old, size) = (world.rng.pick(&existing), world.rng.below(8 << 10) as usize);
    let device = &world.devices[id];
    match world.rng.below(12) {
        0 | 1 => {
            world.log(id, &format!("rename {old:?} to {new:?}"));
            fs::create_dir_all(device.local(&dir))?;
            fs::rename(device.local(old), device.local(&new))?;
        }
        2 => {
            world.log(id, &format!("rename {dir:?} to {new_dir:?}"));
            fs::rename(device.local(&dir), device.local(&new_dir))?;
        }
        3 => {
            world.log(id, &format!("delete {old:?}"));
            fs::remove_file(device.local(old))?;
        }
        4 => {
            world.log(id, &format!("delete {dir:?}"));
            fs::remove_dir_all(device.local(&dir))?;
        }
        5 if !device.is_mount() => world.restart(id)?,
        6 if !device.is_mount() => {
            world.log(id, &format!("write a secret beside {new:?}"));
            world.write(id, &new.with_extension("secret"), size)?;
        }
        7 | 8 => {
            for id in [id, other] {
                world.log(id, &format!("overwrite {old:?}"));
                world.write(id, old, size)?;
            }
        }
        _ => {
            world.log(id, &format!("write {new:?}"));
            world.write(id, &new, size)?;
        }
    }
    Ok(())
}
